"""The admin endpoint's protocol, in the dicts that commands of other versions send and expect."""

from __future__ import annotations

import os
import socket
from pathlib import Path
from typing import Any
from unittest.mock import ANY

import msgpack
import pytest

from runtime.base.messages import encode
from runtime.status import jobs, messages
from runtime.status.admin import AdminEndpoint
from runtime.status.logfiles import LogQuery
from runtime.status.outcome import store_outcome
from runtime.status.records import JobHost, JobRecord
from runtime.status.report import Outcome


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> JobHost:
    """Return a host with one log and an outcome, whose agent is gone."""
    monkeypatch.setenv("HOME", str(tmp_path))
    log = tmp_path / "attempt_0" / "t" / "0" / "stdout.log"
    log.parent.mkdir(parents=True)
    log.write_bytes(b"one\n\xff\n")
    store_outcome(Outcome(3, "failed", detail=os.fsdecode(b"caf\xe9")), "@a", str(tmp_path))
    host = JobHost("h1", str(tmp_path), (0, 0), (("t", 0),), job_dir=str(tmp_path))
    jobs.register(JobRecord("j1", "train", 0.0, (host,), "@a"))
    return host


def send_over_wire(data: Any) -> Any:
    packed = msgpack.packb(data, unicode_errors="surrogatepass")
    return msgpack.unpackb(packed, unicode_errors="surrogatepass")


async def ask(host: JobHost, **request: Any) -> Any:
    endpoint = AdminEndpoint()
    answer = await endpoint.answer(send_over_wire(host._asdict() | request))
    await endpoint.close()
    return send_over_wire(answer)


async def test_the_requests_of_the_released_version_get_the_answers_that_it_reads(host):
    assert await ask(host, op="logs", query=[None, None, ["stdout"], 1], positions=None) == {
        "pieces": [["t", 0, 0, "stdout", b"\xff\n"]],
        "positions": {"attempt_0/t/0/stdout.log": 6, "attempt_0/t/0/stdout.log head": ANY},
        "more": False,
        "is_cut": True,  # Older versions ignore this field.
    }
    assert await ask(host, op="left", within=0) == {"left": []}
    assert await ask(host, op="stop", reason="", force=False) == {"gone": True}

    end = await ask(host, op="outcome", peer="@a")
    assert end.keys() == {"outcome", "at"}
    assert end["outcome"]["detail"] == os.fsdecode(b"caf\xe9")
    assert await ask(host, op="outcome", peer="@of-another-job") == {}

    answer = await ask(host, op="record", job="train")
    assert answer["machine"] == socket.gethostname()
    assert jobs.decode_record(answer["record"]).hosts == (host,)
    assert "no job 'other'" in (await ask(host, op="record", job="other"))["problem"]


@pytest.mark.parametrize(
    ("message", "expected"),
    [
        (messages.OutcomeRequest("@a"), {"op": "outcome", "peer": "@a"}),
        (messages.RecordRequest(None), {"op": "record", "job": None}),
        (messages.ProcessesRequest(0, kill=True), {"op": "left", "within": 0, "kill": True}),
        (messages.StopJobRequest("why", False), {"op": "stop", "reason": "why", "force": False}),
        (messages.StopAnswer(), {"lost": []}),
        (
            messages.LogsRequest(LogQuery(streams=("stderr",)), None, ()),
            {"op": "logs", "query": [None, None, ["stderr"], 10], "positions": None, "ranks": []},
        ),
    ],
)
def test_messages_have_every_key_that_the_released_version_reads(message, expected):
    assert send_over_wire(encode(message)) == expected


async def test_a_malformed_request_is_answered_with_the_problem(host):
    assert "within" in (await ask(host, op="left", within="soon"))["problem"]
    assert "op" in (await ask(host))["problem"]
