"""Recorders that cannot be had here: NCCL's, those of other versions, and rare orders of events.

The process group is a real one of gloo, and only the dump is replaced. Its entries are shaped as
torch's `FlightRecorderDetail.hpp` and `ProcessGroupNCCL.cpp` make them. Real recordings are tested
in `tests/integration/worker/test_watcher.py`.
"""

import ctypes
import pickle
import sys
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest
import torch
import torch.distributed as dist

from runtime.base import gpu
from runtime.worker.watcher import flight_recorder
from runtime.worker.watcher.flight_recorder import FlightRecorder

C10D = torch._C._distributed_c10d


class Dump:
    """A dump function, which counts how often the entries are read."""

    def __init__(self, entered: int, completed: int, *entries: dict[str, Any]) -> None:
        self.entries = list(entries)
        self.entry_reads = 0
        self.set_counters(entered, completed)

    def set_counters(self, entered: int, completed: int) -> None:
        self.status = {"last_enqueued_collective": entered, "last_completed_collective": completed}

    def __call__(self, backend: str = "gloo", **options: bool) -> bytes:
        if backend != "gloo":
            return pickle.dumps({"pg_config": {}, "pg_status": {}})
        dump: dict[str, Any] = {"pg_config": {"0": {}}, "pg_status": {"0": self.status}}
        if options["includeCollectives"]:
            self.entry_reads += 1
            dump["entries"] = self.entries
        return pickle.dumps(dump)


def build_entry(number: int, name: str = "nccl:all_reduce", **changes: Any) -> dict[str, Any]:
    entry = {
        "record_id": 0,
        "pg_id": 0,
        "process_group": ("0", "default_pg"),
        "collective_seq_id": number,
        "op_id": number,
        "profiling_name": name,
        "time_created_ns": 1,
        "input_sizes": [[2, 3]],
        "input_dtypes": ["Float"],
        "state": "scheduled",
        "retired": True,
        "is_p2p": False,
    }
    return entry | changes


@pytest.fixture
def recorder(monkeypatch: pytest.MonkeyPatch) -> Iterator[FlightRecorder]:
    """Return a reader in a process whose default group has done three collectives."""
    monkeypatch.setattr(sys, "excepthook", sys.excepthook)  # torch replaces it.
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    for _ in range(3):
        dist.barrier()
    yield FlightRecorder("trainer-0", "", describe_call_path=lambda locations: ())
    dist.destroy_process_group()


def pretend_nccl(monkeypatch: pytest.MonkeyPatch, dump: Dump) -> None:
    monkeypatch.delattr(C10D, "_dump_fr_trace")
    monkeypatch.setattr(C10D, "_dump_nccl_trace", dump, raising=False)
    list_backends = flight_recorder._list_backends
    monkeypatch.setattr(
        flight_recorder,
        "_list_backends",
        lambda *names: [each._replace(recorder_name="nccl") for each in list_backends(*names)],
    )


def test_of_nccls_unretired_entries_only_unfinished_collectives_are_open(
    recorder: FlightRecorder, monkeypatch: pytest.MonkeyPatch
) -> None:
    entries = [
        build_entry(1, retired=False),
        build_entry(1, "nccl:coalesced"),
        build_entry(1, "nccl:send 0->1", retired=False, is_p2p=True),
        build_entry(2, retired=False, state="completed"),
        build_entry(3, "nccl:broadcast", retired=False),
    ]
    pretend_nccl(monkeypatch, Dump(3, 1, *entries))
    (group,), problem = recorder.describe_groups()
    assert (problem, group.last_entered) == ("", 3)
    assert [(each.number, each.operation) for each in group.open_collectives] == [(3, "broadcast")]


def test_the_reading_thread_ignores_graph_captures_before_cuda_is_asked(
    recorder: FlightRecorder, monkeypatch: pytest.MonkeyPatch
) -> None:
    dump = Dump(3, 2, build_entry(3, retired=False))
    pretend_nccl(monkeypatch, dump)
    modes_and_reads = []

    def exchange_mode(mode: Any) -> None:
        modes_and_reads.append((mode.contents.value, dump.entry_reads))

    driver = SimpleNamespace(cuThreadExchangeStreamCaptureMode=exchange_mode)
    monkeypatch.setattr(ctypes, "CDLL", lambda name, mode: driver)
    monkeypatch.setattr(gpu, "is_cuda_started", lambda: True)
    monkeypatch.setattr(gpu._thread_gpu, "ignores_captures", False)
    assert recorder.list_arrivals()
    assert modes_and_reads == [(1, 0)]


def test_cuda_events_that_may_be_freed_are_asked_only_at_a_standstill(
    recorder: FlightRecorder, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TORCH_NCCL_CUDA_EVENT_CACHE", "0")
    dump = Dump(3, 2, build_entry(3, retired=False))
    pretend_nccl(monkeypatch, dump)
    _, problem = recorder.describe_groups()
    assert "TORCH_NCCL_CUDA_EVENT_CACHE=1" in problem
    assert dump.entry_reads == 0

    monkeypatch.setattr(flight_recorder, "_SETTLED_AFTER_S", 0)
    recorder.count_collectives()
    (group,), problem = recorder.describe_groups()
    assert (problem, group.last_entered) == ("", 3)


@pytest.mark.parametrize("is_collective_open", [False, True])
def test_nccls_batch_of_sends_does_not_replace_the_collective_before_it(
    recorder: FlightRecorder, monkeypatch: pytest.MonkeyPatch, is_collective_open: bool
) -> None:
    entries = [
        build_entry(3, retired=not is_collective_open),
        build_entry(3, "nccl:send 0->1", retired=False, is_p2p=True),
        build_entry(3, "nccl:coalesced", retired=False, input_sizes=[], input_dtypes=[]),
    ]
    pretend_nccl(monkeypatch, Dump(1, 2, *entries))
    (group,), problem = recorder.describe_groups()
    assert (problem, group.last_entered) == ("", 3)
    open_operations = [each.operation for each in group.open_collectives]
    assert open_operations == (["all_reduce"] if is_collective_open else [])


def test_cuda_is_asked_by_no_pulse_and_only_once_in_a_standstill(
    recorder: FlightRecorder, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(flight_recorder, "_SETTLED_AFTER_S", 0)
    dump = Dump(3, 2, build_entry(3, retired=False))
    pretend_nccl(monkeypatch, dump)
    assert [recorder.count_collectives() for _ in range(3)] == [(2, True)] * 3
    assert dump.entry_reads == 0
    for _ in range(3):
        recorder.describe_groups()
    assert dump.entry_reads == 1

    dump.set_counters(1, 1)  # The first send has a number of its own.
    assert recorder.count_collectives() == (3, False)


@pytest.mark.parametrize(("completed", "is_open"), [(3, True), (2, False)])
def test_gloos_entries_correct_its_counters_after_completions_out_of_order(
    recorder: FlightRecorder, monkeypatch: pytest.MonkeyPatch, completed: int, is_open: bool
) -> None:
    monkeypatch.setattr(flight_recorder, "_SETTLED_AFTER_S", 0)
    dump = Dump(3, completed, build_entry(2, retired=not is_open), build_entry(3))
    monkeypatch.setattr(C10D, "_dump_fr_trace", dump)
    assert recorder.count_collectives()[1] == is_open


@pytest.mark.parametrize(
    ("dump", "expected"),
    [
        (None, "this torch has no flight recorder for gloo"),
        (lambda: b"", "has changed (TypeError"),
        (lambda **_: b"{}", "has changed (UnpicklingError"),
        (Dump(3, 3, {"renamed": 1}), "has changed (KeyError"),
        (lambda **_: pickle.dumps({"pg_config": {}, "pg_status": {}}), "TORCH_FR_BUFFER_SIZE"),
        (Dump(-1, -1), "TORCH_NCCL_BLOCKING_WAIT"),
    ],
)
def test_a_missing_changed_or_disabled_recorder_gives_a_problem_and_no_numbers(
    recorder: FlightRecorder, monkeypatch: pytest.MonkeyPatch, dump: Any, expected: str
) -> None:
    monkeypatch.setattr(C10D, "_dump_fr_trace", dump)
    groups, problem = recorder.describe_groups()
    assert groups == ()
    assert expected in problem
    assert recorder.list_arrivals() == []

    # A job that goes on must not seem to stand still.
    count, is_open = recorder.count_collectives()
    assert not is_open
    dist.barrier()
    if not isinstance(dump, Dump) or dump.status["last_enqueued_collective"] < 0:
        assert recorder.count_collectives() == (count + 1, False)


def test_a_group_that_torchs_debug_mode_has_wrapped_gives_no_numbers(
    recorder: FlightRecorder,
) -> None:
    dist.set_debug_level(dist.DebugLevel.DETAIL)
    try:
        dist.barrier(dist.new_group([0]))
    finally:
        dist.set_debug_level(dist.DebugLevel.OFF)
    groups, problem = recorder.describe_groups()
    assert [group.description for group in groups] == ["the default group"]
    assert "TORCH_DISTRIBUTED_DEBUG=DETAIL" in problem


def test_a_world_is_known_by_its_store_and_by_the_host_of_a_loopback_address() -> None:
    first, second = (dist.TCPStore("127.0.0.1", 0, 1, is_master=True) for _ in range(2))
    client = dist.PrefixStore("group 1", dist.TCPStore("localhost", first.port))
    identify = flight_recorder._identify_world
    world = identify(first, "trainer-0", "10.0.0.1")
    assert identify(client, "rollout-3", "10.0.0.1") == world
    assert identify(second, "reward-0", "10.0.0.1") != world
    assert identify(first, "trainer-8", "10.0.0.2") != world
    assert identify(dist.HashStore(), "a-0", "") != identify(dist.HashStore(), "a-1", "")


def test_a_collective_of_an_unlisted_group_is_not_taken_for_the_default_groups(
    recorder: FlightRecorder, monkeypatch: pytest.MonkeyPatch
) -> None:
    foreign = build_entry(1, retired=False, pg_id=1, process_group=("", ""))
    monkeypatch.setattr(C10D, "_dump_fr_trace", Dump(3, 3, build_entry(3), foreign))
    (group,), problem = recorder.describe_groups()
    assert (group.last_entered, group.open_collectives) == (3, ())
    assert "does not list" in problem


def test_only_a_look_reads_stacks_also_after_the_entries_were_read_without(recorder, monkeypatch):
    dump = Dump(3, 3, build_entry(3))
    read_stacks = []

    def note_and_dump(**options):
        if options["includeCollectives"]:
            read_stacks.append(options["includeStackTraces"])
        return dump(**options)

    pretend_nccl(monkeypatch, note_and_dump)
    monkeypatch.setattr(flight_recorder, "_can_read_stacks", lambda: True)
    monkeypatch.setattr(flight_recorder, "_SETTLED_AFTER_S", 0)
    recorder.count_collectives()
    for _ in range(2):
        recorder.list_arrivals()
        recorder.describe_groups()
    assert read_stacks == [False, True]
