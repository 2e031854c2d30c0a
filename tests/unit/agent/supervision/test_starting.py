"""What a worker is told however it is started."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from runtime.agent.session import ControlAccess
from runtime.agent.supervision.starting import make_basic_spec
from runtime.calls.discovery.directory import PeerAddress
from runtime.config import Config
from runtime.control.membership.messages import DesiredWorker, JobLayout
from runtime.job import ActorInfo, Entry, JobSpec, RoleSpec
from runtime.plan.assignment import Assignment
from runtime.plan.worker_spec import WorkerOptions, WorkerSpec
from runtime.worker.node import Node

OPTIONS = WorkerOptions(port_range=(30_000, 30_010))
KEYS = (b"p" * 32, b"s" * 32, frozenset([b"p" * 32]))
INFO = ActorInfo("w-3", "w", 3, host="h2", node_rank=1, restart_count=2)


async def _ask(request: object) -> None:
    raise AssertionError("nobody is asked")


def spec(**changes: Any) -> WorkerSpec:
    job = JobSpec("j", {"w": RoleSpec("w", "simple", Entry("object", "m:f"), total=4)})
    assignment = Assignment(
        "j", job, "h2", "/run/j", "", "/", {}, OPTIONS,
        address="10.0.0.2", accept_from=("10.0.0.1", "10.0.0.2"),
        security=KEYS,
    )  # fmt: skip
    first = PeerAddress("@agent-0.x", "tcp://10.0.0.1:4000", host="h1")
    return make_basic_spec(
        replace(assignment, **changes),
        ControlAccess(lambda: first, _ask),
        DesiredWorker("w-3", "w-3.2", incarnation=2, local_rank=0, desired="run"),
        [INFO],
        JobLayout(version=0, roles={}, lost=[]),
    )


def test_a_worker_is_told_where_it_listens_with_which_keys_and_for_whom() -> None:
    made = spec()
    assert made.host_address == "10.0.0.2"
    assert made.accept_from == ("10.0.0.1", "10.0.0.2")
    assert made.options == OPTIONS
    assert made.security == KEYS
    assert (made.agent_peer, made.agent_host) == ("@agent-0.x", "h1")
    assert made.incarnation == 2


@pytest.mark.parametrize(
    ("is_adopted", "timeout_s", "outage_s"), [(True, 600, 600), (True, 5, 30), (False, 5, 5)]
)
def test_a_workers_idle_links_outlive_the_heartbeat_timeout(
    is_adopted: bool, timeout_s: int, outage_s: int
) -> None:
    settings = Config()
    timing = replace(settings.coordinator, heartbeat_timeout_ms=1000 * timeout_s)
    made = spec(settings=replace(settings, coordinator=timing))
    node = Node.from_spec(replace(made, is_adopted=is_adopted))
    assert node._transport._zmq._settings.outage_s == outage_s


def test_each_start_of_a_worker_is_at_another_address() -> None:
    one = spec()
    again = spec()
    assert one.peer.startswith("w-3.")
    assert one.address.startswith("ipc:///run/j/3.")
    assert one.address != again.address


def test_the_text_of_what_a_worker_is_told_shows_no_key() -> None:
    assert "ssss" not in repr(spec())
