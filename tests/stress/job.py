"""Run the stress job, and judge its history.

In each round, the tasks and threads of three ranks use one primitive at once, while its operations
are cancelled, time out or are interrupted. The seed fixes their choices, but not the timing.
"""

import json
import os
import subprocess
import sys
from collections import Counter
from pathlib import Path
from typing import NamedTuple

from tests.stress.checks import SHARD_COUNT, list_faults

ROOT = Path(__file__).parents[2]
_RANK_COUNT = 3
_RANKS = f"""
[roles.ranks]
entry = "tests.stress.workers:run_rounds"
total = {_RANK_COUNT}
restart = {{ max = 0 }}
"""
_VICTIM = """
[roles.victim]
entry = "tests.stress.workers:die_in_next_round"
driver = false
restart = { max = 100000 }
"""


class Outcome(NamedTuple):
    faults: list[str]
    counts: Counter
    output: str


def run_stress(folder, seed, kinds, round_count, *, transport="auto", kills=False, hosts=None):
    """Run `round_count` rounds of each of `kinds`. With `hosts`, each rank has a test host."""
    rounds = [(kind, f"{kind} {seed} {number}") for number in range(round_count) for kind in kinds]
    (folder / "plan.json").write_text(json.dumps({"rounds": rounds, "kills": kills}))
    (folder / "rows.jsonl").write_text("1\n" * SHARD_COUNT)
    (folder / "job.toml").write_text(_RANKS + _VICTIM * kills)

    command = [sys.executable, "-m", "runtime", "launch", "--job", "job.toml"]
    command += ["--transport", transport, "--log-dir", "logs"]
    env = {"PYTHONPATH": str(ROOT), "HOME": str(folder)}
    if hosts is None:
        ended = subprocess.run(
            command, cwd=folder, env=os.environ | env, capture_output=True, text=True
        )
    else:
        command += ["--hosts", ",".join(f"host{rank + 1}" for rank in range(_RANK_COUNT))]
        env.pop("HOME")
        ended = hosts.exec("host1", *command, cwd=folder, env=env, check=False, timeout=None)
    output = ended.stdout + ended.stderr
    if ended.returncode:
        return Outcome([f"the job has ended with {ended.returncode}"], Counter(), output)

    counts = Counter()
    histories = []
    for rank in range(_RANK_COUNT):
        counts.update(json.loads((folder / f"counts-{rank}.json").read_text()))
        histories.append((folder / f"history-{rank}.jsonl").read_text().splitlines())
    faults = []
    for (_, name), *lines in zip(rounds, *histories, strict=True):
        events = [event for line in lines for event in json.loads(line)]
        faults += [f"{name}: {fault}" for fault in list_faults(events)]
    return Outcome(faults, counts, output)
