"""The turns of the measurements in `bench/`, each with few repetitions: that they work, not what
they find.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

import pytest

from bench import common, group, overload, queue, recovery, rpc, tensor, watching

Turn = Callable[[], Mapping[str, float]]

_PROGRAMS = "tests.support.bench_programs"


def test_the_processes_of_a_turn_hand_over_figures_when_all_have_ended() -> None:
    found = common.run_programs(_PROGRAMS, ["serve 1", "serve 2"], "call")
    assert found == {"servers": 2}


def test_a_server_that_does_not_come_up_ends_the_turn_with_its_words() -> None:
    with pytest.raises(RuntimeError, match=r"not there \(exit 3\): no such side: brak"):
        common.run_programs(_PROGRAMS, ["brak"], "call")


def test_a_job_that_fails_ends_the_turn_with_its_last_lines() -> None:
    with pytest.raises(RuntimeError, match=r"exit 2: .*no module of that name"):
        common.run_job(common.format_role("driver", "no_such_module:main", driver=True))


def test_the_time_lost_to_a_fault_includes_the_redone_steps() -> None:
    # Steps take 1 s. Step 5 fails at its beginning, and 7 s later the ranks have restored step 2.
    stamps = [recovery.Stamp("step", step, step, 1, 0) for step in (1, 2, 3, 4)]
    stamps.append(recovery.Stamp("fault", 4, 5, 1, 0))
    stamps.append(recovery.Stamp("restored", 11, 2, 1, 1))
    stamps += [recovery.Stamp("step", 9 + step, step, 1, 1) for step in (3, 4, 5, 6)]
    assert recovery.compute_costs(stamps) == [recovery.Cost(lost_s=9, restart_s=7, redone_steps=2)]


@pytest.mark.parametrize(
    "turn",
    [
        pytest.param(lambda: rpc.run_raw("unix"), id="rpc-unix"),
        pytest.param(lambda: rpc.run_raw("busy"), id="rpc-busy"),
        pytest.param(lambda: rpc.run_raw("zmq"), id="rpc-zmq"),
        pytest.param(lambda: rpc.run_raw("zmq-loop"), id="rpc-zmq-loop"),
        pytest.param(lambda: group.run_raw(3), id="group"),
        pytest.param(lambda: tensor.run_raw("memcpy-1"), id="memcpy"),
        pytest.param(lambda: tensor.run_raw("tcp-1"), id="sendall"),
        pytest.param(lambda: tensor.run_raw("fresh-1"), id="sendall-fresh"),
        pytest.param(lambda: watching.measure(is_watched=False), id="unwatched"),
        pytest.param(lambda: queue.run_raw("stream"), id="queue-stream"),
        pytest.param(lambda: queue.run_raw("mp"), id="queue-mp"),
    ],
)
def test_the_sides_that_we_are_compared_with_work(
    turn: Turn, monkeypatch: pytest.MonkeyPatch
) -> None:
    works(turn, monkeypatch)


@pytest.mark.parametrize(
    "turn",
    [
        pytest.param(lambda: rpc.run_job("-m bench.rpc_job echo"), id="rpc"),
        pytest.param(lambda: rpc.run_job("-m bench.rpc_job echo", "BusyServer"), id="rpc-busy"),
        pytest.param(lambda: rpc.run_blocking("plain_echo"), id="rpc-blocking"),
        pytest.param(lambda: rpc.run_tcp("small-curve"), id="rpc-tcp"),
        pytest.param(lambda: group.run_job("-m bench.rpc_job echo all", 3), id="group"),
        pytest.param(lambda: group.run_job("bench.rpc_job:block_all", 3), id="group-blocking"),
        pytest.param(
            lambda: group.run_job("-m bench.group_job", 2, "group_job:Learner"), id="broadcast"
        ),
        pytest.param(lambda: group.run_on_two_hosts("held"), id="broadcast-hosts"),
        pytest.param(lambda: tensor.run_job(1), id="tensor"),
        pytest.param(lambda: tensor.run_tcp("1"), id="tensor-tcp"),
        pytest.param(lambda: queue.run_job("blocking"), id="queue-blocking"),
        pytest.param(lambda: queue.run_job("async"), id="queue-async"),
        pytest.param(lambda: queue.run_job("ahead"), id="queue-ahead"),
        pytest.param(lambda: queue.run_job("async", "apart"), id="queue-apart"),
        pytest.param(lambda: overload.run_job("cast", 32, 1.0), id="overload-casts"),
        pytest.param(lambda: overload.run_job("call", 1024, 1.0), id="overload-calls"),
        pytest.param(lambda: overload.run_job("queue", 32, 1.0), id="overload-queue"),
        pytest.param(lambda: watching.measure(is_watched=True), id="watched"),
    ],
)
def test_our_own_sides_work(turn: Turn, monkeypatch: pytest.MonkeyPatch) -> None:
    works(turn, monkeypatch)


def works(turn: Turn, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("BENCH_SCALE", "0.01")
    found = turn()
    assert found
    assert all(isinstance(value, float | int) for value in found.values()), found
