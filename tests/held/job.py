"""The job that `kills.py` strikes: ranks that hold every step, and check all that they restore."""

import itertools
import json
import os
import signal
import socket
import time
from contextlib import suppress
from pathlib import Path

import numpy

import runtime
from runtime.calls import context
from runtime.checkpoint.save.staging import get_stager

KEPT_STEPS = 2
WRITE_INTERVAL = 40
_STEP_S = 0.04


def record(kind, **facts):
    """Add a line to the journal of this process."""
    me = context.get_identity()
    entry = {"kind": kind, "at": time.monotonic(), "host": socket.gethostname(), **facts}
    entry |= {"rank": me.info.rank, "world": me.info.world_size, "agent_pid": me.agent_pid}
    with open(f"journals/{me.info.name}.jsonl", "a") as journal:
        journal.write(json.dumps(entry) + "\n")


def make_parts(life, step, rank):
    """Return arrays whose every element tells which process has saved it, and when."""
    stamp = (life * 10**6 + step) * 10 + rank
    return [numpy.full(8192, stamp) for _ in range(16)]


def leave():
    """Return at once, so that the first master is on a host without ranks."""
    record("left")


def train():
    me = runtime.current_worker().actor_info
    life = int(os.environ["JOB_NUMBER"]) * 1000 + me.restart_count
    checkpoints = runtime.CheckpointManager("steps", keep_last_n=KEPT_STEPS)

    state = {"step": 0, "life": 0, "world": 1, "parts": make_parts(0, 0, 0)}
    with suppress(FileNotFoundError):
        checkpoints.restore(state)
    # A rank that the saved step did not have gets the state of rank 0.
    saved_rank = me.rank if me.rank < state["world"] else 0
    expected = make_parts(state["life"], state["step"], saved_rank)
    is_right = numpy.array_equal(state["parts"], expected)
    stager = get_stager(os.path.abspath("steps"))
    origin = {"saved_by": state["life"], "is_borrowed": stager.inherited_save is not None}
    record("restored", life=life, step=state["step"], is_right=is_right, **origin)

    # This signal kills as abruptly as SIGKILL, and a timer can send it in the midst of a copy.
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    kill_order = Path(f"kill.{life}.{me.rank}")
    save_s = 0.0
    for step in itertools.count(state["step"] + 1):
        time.sleep(_STEP_S)
        runtime.barrier("step")
        parts = make_parts(life, step, me.rank)
        state = {"step": step, "life": life, "world": me.world_size, "parts": parts}
        is_writing = stager.last_save is not None and not stager.last_save.ended.done()
        record("step", life=life, step=step, is_writing=is_writing)

        with suppress(FileNotFoundError):
            share_of_save, share_of_step = json.loads(kill_order.read_text())
            delay_s = share_of_save * save_s + share_of_step * _STEP_S
            if not signal.getitimer(signal.ITIMER_REAL)[0]:
                signal.setitimer(signal.ITIMER_REAL, delay_s + 1e-6)
        began = time.thread_time()
        checkpoints.save(state, step, durable=step % WRITE_INTERVAL == 0)
        save_s = time.thread_time() - began
