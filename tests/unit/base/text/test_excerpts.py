"""The user's long texts are cut on their way to the control plane, and values are not."""

import asyncio
import json
from random import Random

import pytest

from runtime.agent.exits import add_error_file, add_exit_note
from runtime.base.messages import encode
from runtime.base.text.excerpts import MAX_TEXT_LENGTH, shorten_text
from runtime.control.commits.messages import ReportSaveFailed
from runtime.control.failures import Death
from runtime.control.kv import PutKey
from runtime.control.membership import messages
from runtime.control.requester import Requester
from runtime.diagnosis.worker_state import ThreadStack, WorkerState
from runtime.processes.jobdir import locate_worker_file
from runtime.processes.stdio.lines import OutputTail
from runtime.status import watcher_protocol
from runtime.weights.control.messages import AttemptReport, ConfirmUpdate
from runtime.worker import error_report

LONG = "begin " + "1234, " * 200_000 + "end"
DEATH = Death("w-0", "w", 0)


def assert_is_cut(value):
    text = json.dumps(encode(value))
    assert len(text) < 4 * MAX_TEXT_LENGTH
    assert "begin 1234" in text


def test_an_excerpt_has_both_ends_and_is_not_cut_again():
    excerpt = shorten_text(LONG)
    assert excerpt.startswith("begin")
    assert excerpt.endswith("end")
    assert f"{len(LONG) - MAX_TEXT_LENGTH} characters left out" in excerpt
    assert shorten_text(excerpt) == excerpt


def make_error(*, note=None, cause=None):
    error = ValueError("short")
    error.__cause__ = cause
    error.__suppress_context__ = True
    if note:
        error.add_note(note)
    return error


@pytest.mark.parametrize(
    "error",
    [
        ValueError(LONG),
        SystemExit(LONG),
        make_error(note=LONG),
        make_error(cause=KeyError(LONG)),
        ExceptionGroup("several", [ValueError(LONG), KeyError(LONG)]),
    ],
    ids=["message", "exit", "note", "cause", "group"],
)
def test_a_death_has_an_excerpt_and_the_log_has_all(error, tmp_path, capsys):
    path = tmp_path / "error.json"
    error_report.report_error(error, str(path))
    assert_is_cut(add_error_file(DEATH, str(path)))
    assert LONG in path.read_text()
    assert LONG in capsys.readouterr().err


def test_an_error_that_an_exit_has_hidden_is_cut(tmp_path):
    address = f"ipc://{tmp_path}/w"
    note = {"trace": error_report.describe_error(ValueError(LONG), ""), "code": 1}
    with open(locate_worker_file(address, "exit"), "w") as file:
        json.dump(note, file)
    assert_is_cut(add_exit_note(DEATH, address))


def test_an_unfinished_last_line_is_cut():
    (line,) = OutputTail().list_lines(unfinished=LONG.encode())
    assert len(line) <= 2 * MAX_TEXT_LENGTH


def test_the_names_in_a_stack_are_cut():
    answer = watcher_protocol.encode_answer(WorkerState(stacks=(ThreadStack(LONG, ()),)))
    assert_is_cut(watcher_protocol.decode_answer(answer, WorkerState))


async def send(request):
    """Return a request as the master gets it."""
    sent = asyncio.get_running_loop().create_future()

    def send_command(number, command):
        sent.set_result(command.request)
        return asyncio.Future()

    requester = Requester(send_command, lambda number: None, Random(0))
    asking = asyncio.create_task(requester.ask(request, None))
    fields = await sent
    asking.cancel()
    return fields


@pytest.mark.parametrize(
    "request_",
    [
        messages.StopJob(LONG, 143),
        messages.RemoveRole("w", cause=LONG),
        messages.FailHungJob(LONG),
        messages.ReportServerState("p", "url", problem=LONG),
        messages.ReportExit("p", error={"message": LONG}),
        messages.ReportHostGone(1, failures=[Death("w-0", "w", 0, last_lines=[LONG])]),
        ReportSaveFailed("token", 0, LONG),
        ConfirmUpdate("policy", 1, AttemptReport(reason=LONG)),
    ],
    ids=lambda request: type(request).__name__,
)
async def test_a_request_carries_an_excerpt(request_):
    assert_is_cut(await send(request_))


async def test_a_value_travels_whole():
    assert (await send(PutKey("key", {"error": LONG})))["value"] == {"error": LONG}
