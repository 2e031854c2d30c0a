"""Check the state machine for weights against the contract of all state machines."""

from __future__ import annotations

from typing import Any

import pytest

from runtime.control.state_machine import CallId
from runtime.errors import MisuseError
from runtime.weights.control import messages
from runtime.weights.control.state_machine import WeightUpdates
from tests.support.machine_contract import MachineContract, PlainDataAdapter, Step, ask, tell


def announce_worker(name: str) -> Step:
    role = name.rpartition("-")[0]
    return tell(0, "member", name=name, role=role, state="running", peer=f"{name}.0", gone=False)


def describe(worker: str) -> dict[str, Any]:
    return {"peer": f"{worker}.0", "address": "address", "host": worker}


class TestWeightUpdates(MachineContract):
    def make(self) -> Any:
        return PlainDataAdapter(WeightUpdates())

    def script(self) -> list[Step]:
        source = {"participant": describe("t-0"), "copy": 1, "layout_digest": "d"}
        begin = {"name": "w", "replica": ["r-0", "r-1"], "layout_digest": "d"}
        step = {"name": "w", "attempt": 1, "report": {}}
        return [
            *map(announce_worker, ["t-0", "r-0", "r-1"]),
            ask(1, "r-0.0", 1, "begin", receiver=describe("r-0"), **begin),
            ask(1, "r-1.0", 1, "begin", receiver=describe("r-1"), **begin),
            ask(2, "t-0.0", 1, "announce", name="w", version=3, source=source, senders=["t-0"]),
            ask(2, "t-0.0", 2, "wait for delivery", name="w", roles=["r"]),
            ask(3, "r-0.0", 2, "pinned", group_sources=["t-0"], **step),
            ask(3, "r-1.0", 2, "pinned", **step),
            ask(4, "r-1.0", 3, "progress", name="w", attempt=1),
            ask(5, "r-0.0", 3, "confirm", **step),
            ask(5, "r-1.0", 4, "confirm", **step),
            ask(6, "r-0.0", 4, "newest", name="w"),
            ask(7, "r-0.0", 5, "begin", receiver=describe("r-0"), **begin),
            ask(8, "t-0.0", 3, "end", name="w"),
        ]


def test_only_a_worker_of_the_job_can_send_weights() -> None:
    with pytest.raises(MisuseError, match="it is not a running worker of the job"):
        WeightUpdates().handle(messages.EndPublishing("w"), CallId("stranger.0", 1), 0.0)
