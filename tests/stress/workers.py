"""The two roles of the job: three ranks that run the rounds, and a victim that dies in each."""

import faulthandler
import json
import os
import random
import signal
import sys
import threading
from contextlib import suppress
from pathlib import Path

import runtime
from tests.stress import calls, coordination, saves, shaking
from tests.stress.queues import QueueRound

KINDS = {
    "queue": lambda seed: QueueRound(seed, lease=False).run(),
    "lease": lambda seed: QueueRound(seed, lease=True).run(),
    "call": calls.run_calls,
    "stream": calls.run_streams,
    "lock": coordination.run_lock,
    "barrier": coordination.run_barrier,
    "kv": coordination.run_kv,
    "shards": coordination.run_shards,
    "save": saves.run_saves,
}

_STUCK_AFTER_S = 120


def _choose_disturbance(kind, seed):
    queue_round = QueueRound(seed, lease=True)
    return {
        "queue": queue_round.disturb,
        "lease": queue_round.disturb,
        "call": calls.make_calls,
        "stream": calls.read_streams,
        "lock": coordination.hold_lock_for_ever,
    }.get(kind)


def run_rounds():
    plan = json.loads(Path("plan.json").read_text())
    rank = shaking.get_rank()
    sys.setswitchinterval(1e-5)
    calls.export_handlers()
    runtime.DatasetRegistry().register("rows", os.path.abspath("rows.jsonl"), "jsonl", shard_size=1)
    for kind, seed in plan["rounds"]:
        faulthandler.dump_traceback_later(_STUCK_AFTER_S, exit=True)
        runtime.barrier("ready")
        if plan["kills"] and rank == 0 and _choose_disturbance(kind, seed):
            runtime.kv.put("round", (kind, seed))
            next(entry for entry in runtime.kv.watch("disturbed") if entry.value == seed)
        runtime.barrier("begun")
        KINDS[kind](seed)
        runtime.barrier("ended")
        with open(f"history-{rank}.jsonl", "a") as file:
            print(json.dumps(shaking.history), file=file)
        shaking.history.clear()
    faulthandler.cancel_dump_traceback_later()
    Path(f"counts-{rank}.json").write_text(json.dumps(shaking.counts))


def die_in_next_round():
    """Take part in the next round, and get killed at a random moment of it."""
    last_seed = runtime.kv.get("disturbed", None)
    rounds = (entry.value for entry in runtime.kv.watch("round") if entry.value)
    kind, seed = next(each for each in rounds if each[1] != last_seed)
    rng = random.Random(seed)
    runtime.kv.put("disturbed", seed)
    killer = threading.Timer(rng.random() * 0.3, os.kill, (os.getpid(), signal.SIGKILL))
    killer.start()
    with suppress(runtime.Closed):
        runtime.run(_choose_disturbance(kind, seed)(rng))
    killer.join()
