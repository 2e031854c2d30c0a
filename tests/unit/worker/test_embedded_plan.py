"""The records of a torchrun job's ranks become nodes, workers and assignments."""

from __future__ import annotations

from typing import Any

import pytest

from runtime.errors import ConfigError, RendezvousError
from runtime.transport.security import Security
from runtime.worker.embedded_plan import EmbeddedJob, InitSettings, RankRecord


def record(host: str, node: str, local_rank: int, **changes: Any) -> RankRecord:
    fields = {"role": "default", "role_rank": 0, "restart_count": 0, **changes}
    return RankRecord(100 + local_rank, host, node, local_rank, **fields)


def test_ranks_are_sorted_into_nodes_by_local_rank_with_rank_0_first() -> None:
    ranks = [record("b", "1", 0), record("a", "0", 1), record("b", "1", 1), record("a", "0", 0)]
    assert EmbeddedJob("run", ranks).nodes == [[0, 2], [3, 1]]


def test_without_numbers_nodes_are_told_apart_by_their_hosts() -> None:
    assert EmbeddedJob("run", [record("a", "", 0), record("b", "", 0)]).nodes == [[0], [1]]


def test_two_ranks_with_one_local_rank_are_refused() -> None:
    with pytest.raises(RendezvousError, match=r"the ranks \[0, 1\] on a have the local ranks"):
        EmbeddedJob("run", [record("a", "", 0), record("a", "", 0)])


def test_virtual_local_ranks_are_counted_on_each_node() -> None:
    ranks = [record("a", node, 0) for node in "00111"]
    infos = EmbeddedJob("run", ranks).list_actors()
    assert [info.local_rank for info in infos] == [0, 1, 0, 1, 2]


def test_the_plan_names_every_rank_by_its_role_and_its_rank_there() -> None:
    ranks = [
        record("a", "0", 0),
        record("a", "0", 1, role="eval"),
        record("b", "1", 0, role_rank=1),
    ]
    infos = EmbeddedJob("run", ranks).list_actors()
    assert [info.name for info in infos] == ["default-0", "eval-0", "default-1"]
    assert [info.node_rank for info in infos] == [0, 0, 1]
    assert [(info.world_size, info.local_world_size) for info in infos] == [(2, 2), (1, 2), (2, 1)]
    assert [info.host for info in infos] == ["a", "a", "b"]


def test_the_first_host_is_where_the_others_see_it() -> None:
    keys = Security(b"p" * 32, b"s" * 32, frozenset({b"p" * 32}))

    def leader(host: str, node: str, own: str, store: str, *addresses: str) -> RankRecord:
        key = (node * 32).encode().hex()
        return record(
            host,
            node,
            0,
            public_key=key,
            own_address=own,
            store_address=store,
            all_addresses=addresses,
        )

    ranks = [
        leader("a", "0", "127.0.1.1", "127.0.1.1", "10.0.0.1"),
        leader("b", "1", "10.0.0.2", "10.0.0.1", "10.0.0.2", "10.9.0.2"),
    ]
    job = EmbeddedJob("run", ranks)
    settings = InitSettings(1.0, "auto", None, None)
    first = job.build_assignment(0, settings)
    assert (first.address, first.security) == ("", None)  # until it is known that there are two
    first = job.add_network(first, keys)
    assert first.address == "10.0.0.1"
    assert set(first.accept_from) == {"10.0.0.1", "10.0.0.2", "10.9.0.2"}
    assert first.security == keys._replace(allowed=frozenset({b"0" * 32, b"1" * 32}))
    other = job.build_assignment(1, settings)
    assert job.add_network(other, keys).address == "10.0.0.2"


@pytest.mark.parametrize(
    ("timeout", "action", "problem"),
    [
        ("soon", "", "RUNTIME_HANG_TIMEOUT: soon: must be a number of seconds"),
        ("", "restart", "set RUNTIME_HANG_TIMEOUT"),
        ("90", "fail", 'RUNTIME_ON_HANG: fail: must be "report" or "restart"'),
    ],
)
def test_every_rank_refuses_a_hang_policy_that_cannot_work(
    timeout: str, action: str, problem: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RUNTIME_HANG_TIMEOUT", timeout)
    monkeypatch.setenv("RUNTIME_ON_HANG", action)
    with pytest.raises(ConfigError, match=problem):
        EmbeddedJob("run", [record("a", "", 0)])


@pytest.mark.parametrize(("text", "seconds"), [("", 60), ("0", 0), ("500", 500)])
def test_the_agents_get_the_drain_timeout_of_the_environment(text, seconds, monkeypatch):
    monkeypatch.setenv("RUNTIME_DRAIN_TIMEOUT", text)
    job = EmbeddedJob("run", [record("a", "", 0)])
    assignment = job.build_assignment(0, InitSettings(1.0, "auto", None, None))
    assert assignment.options.drain_timeout == seconds
