"""The screen and the JSON of `peer-runtime stack`."""

from __future__ import annotations

import json
from typing import Any

from runtime.diagnosis.looks import ChildLook, JobLook, WorkerActivity, WorkerLook
from runtime.diagnosis.stacks import convert_stacks_to_json, format_stacks
from runtime.diagnosis.worker_state import StackFrame, ThreadStack, WorkerState

LIBRARY = "/env/lib/python3.11/site-packages"
START = StackFrame("/env/lib/python3.11/runpy.py", 88, "_run_code")
MAIN = StackFrame("/run/train.py", 44, "main", "loss.backward()", is_user=True)
LOAD = StackFrame("/run/data/load.py", 88, "load_batch", "sock.recv(size)", is_user=True)
TORCH = tuple(StackFrame(f"{LIBRARY}/torch/graph.py", line, "run") for line in range(1, 6))
IDLE = ThreadStack("monitor", (StackFrame("/env/lib/python3.11/threading.py", 3, "wait"),))


def make_main_thread(*frames: StackFrame) -> ThreadStack:
    return ThreadStack("MainThread", (*frames, START), is_main=True)


def make_worker(rank: int, *stacks: ThreadStack, **fields: Any) -> WorkerLook:
    activity = WorkerActivity(f"trainer-{rank}", "trainer", rank, f"h{rank // 8}", 100 + rank)
    fields.setdefault("process_state", "asleep")
    return WorkerLook(activity, state=WorkerState(stacks), **fields)


def test_equal_workers_are_folded_and_the_odd_one_comes_first() -> None:
    workers = [make_worker(rank, make_main_thread(*TORCH, MAIN)) for rank in range(16)]
    # Neither a library's own thread nor having the CPU at this moment makes a worker differ.
    workers[0] = make_worker(0, make_main_thread(*TORCH, MAIN), IDLE, process_state="running")
    workers[5] = make_worker(5, make_main_thread(LOAD, MAIN))
    assert format_stacks(JobLook(workers)).splitlines() == [
        "trainer-5 on h0, pid 105: asleep, 0 % CPU",
        "  main thread",
        "    data/load.py:88 in load_batch    sock.recv(size)",
        "    train.py:44 in main    loss.backward()",
        "",
        "trainer-[0-4,6-15] (15 workers): asleep or running, 0 % CPU",
        "  main thread",
        "    train.py:44 in main    loss.backward()",
        "    inside  torch/graph.py:1 in run",
        "            torch/graph.py:2 in run (and 3 more)",
    ]


def test_the_full_screen_has_all_threads_frames_and_paths() -> None:
    look = JobLook([make_worker(0, make_main_thread(*TORCH, MAIN), IDLE)])
    screen = format_stacks(look, full=True)
    for text in (f"{LIBRARY}/torch/graph.py:5", "/run/train.py:44", "runpy.py", "thread monitor"):
        assert text in screen


def test_a_worker_in_an_unusual_state_stands_apart() -> None:
    stack = make_main_thread(MAIN)
    in_kernel = make_worker(2, stack, process_state="in the kernel", kernel_function="nfs_wait")
    stopped = make_worker(
        3, process_state="stopped", stack_problem="py-spy would show it", are_children_missing=True
    )
    look = JobLook(
        [make_worker(0, stack), make_worker(1, stack), in_kernel, stopped],
        silent_hosts={"h1": ["trainer-8", "trainer-9"]},
        exited=["reward-0"],
    )
    screen = format_stacks(look)
    assert [line for line in screen.splitlines() if line[:1].isalpha()] == [
        "trainer-[8-9] on h1: not known, since the agent of h1 does not answer",
        "trainer-2 on h0, pid 102: in the kernel (nfs_wait), 0 % CPU",
        "trainer-3 on h0, pid 103: stopped, 0 % CPU",
        "trainer-[0-1] (2 workers): asleep, 0 % CPU",
        "the children of trainer-3 could not be listed in time",
        "reward-0: ended",
    ]
    assert "  no stack: py-spy would show it" in screen


def test_threads_recursions_and_children_are_folded() -> None:
    pool = [ThreadStack(f"pool_{number}", (LOAD,) * 90) for number in range(4)]
    holder = ThreadStack("tokenizer", TORCH[:1], holds_gil=True)
    loader = ChildLook(9, "pt_data_worker", "asleep", stacks=(make_main_thread(LOAD),))
    workers = [make_worker(rank, *pool, holder, children=(loader,) * 3) for rank in range(2)]
    assert format_stacks(JobLook(workers)).splitlines()[1:8] == [
        "  thread tokenizer, holds the GIL",
        "    inside  torch/graph.py:1 in run",
        "  4 threads, such as pool_0",
        "    load.py:88 in load_batch    sock.recv(size)",
        "    ... 90 times in a row",
        "",
        "6 children of trainer-[0-1] (pt_data_worker): asleep, 0 % CPU",
    ]


def test_the_users_text_stays_text() -> None:
    odd = "\x1b[2J\n\udc80"
    stack = ThreadStack(odd, (StackFrame(odd, 1, odd, odd, is_user=True),))
    child = ChildLook(9, odd, "asleep", stack_problem=odd)
    look = JobLook([make_worker(0, stack, children=(child,))])
    lines = format_stacks(look).split("\n")
    assert len(lines) == 6
    assert all(line.isprintable() for line in lines)
    (worker,) = json.loads(json.dumps(convert_stacks_to_json(look)).encode())["workers"]
    assert worker["stacks"][0]["frames"][0]["code"] == worker["children"][0]["name"] == odd
