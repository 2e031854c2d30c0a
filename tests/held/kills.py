"""Kill the ranks, agents and masters of `job.py`, and judge what the next ranks restore."""

import json
import os
import random
import subprocess
import sys
import time
from typing import NamedTuple

from tests.held.job import KEPT_STEPS, WRITE_INTERVAL
from tests.support.slowness import SlowDisk
from tests.support.venvs import ROOT
from tests.weights.faults import Journals

KILLS_PER_JOB = 10
HOST_COUNT = 5
_PATIENCE_S = 180
_SLOW_BYTES_PER_S = 600_000
"""At this speed a write outlasts a restart and some steps, so the next kill may come within it."""

_JOB_FILE = """
[global_env]
OMP_NUM_THREADS = "1"
JOB_NUMBER = "{number}"

[roles.first]
entry = "tests.held.job:leave"

[roles.trainer]
entry = "tests.held.job:train"
kind = "elastic"
nnodes = "2:3"
nproc_per_node = 1
comm_auto_setup_process_group = false
comm_pre_check = false
preload = ["numpy", "runtime.checkpoint.manager", "runtime.checkpoint.restore.restoring"]
restart = {{ max = 1000 }}
"""

_HOST_FILE = """
host1 slots=1 role=first
host2 slots=1 role=trainer
host3 slots=1 role=trainer
host4 slots=1 role=trainer
"""


class Outcome(NamedTuple):
    """What followed one kill."""

    kind: str
    reached: int
    """The last step that all ranks had finished. They may not have saved it."""
    restored: int
    mistakes: list[str]
    is_borrowed: bool = False
    """Whether a rank has restored from memory, while the step was being written."""

    @property
    def cost(self):
        return max(0, self.reached - self.restored)

    def describe(self):
        judgement = "; ".join(self.mistakes) or "right"
        return f"{self.kind:6} at step {self.reached:5} costs {self.cost:2}: {judgement}"


def draw_kinds(chance, count):
    """Return the kills of one job: one of the master, one of an agent, and the others of ranks."""
    while True:
        kinds = ["master", "agent", *["rank"] * (count - 2)]
        chance.shuffle(kinds)
        # The job needs a moment to replace a voter before it can lose the next.
        if abs(kinds.index("master") - kinds.index("agent")) > 1:
            return kinds


def list_mistakes(kind, reached, restores, written_steps, was_writing, resumed):
    """Judge the records of the ranks that have restored after a kill.

    `was_writing` says that a writer had a copy of some rank when that began its last save.
    `resumed` is the step that the killed ranks had restored.
    """
    mistakes = [f"rank {one['rank']} has wrong bytes" for one in restores if not one["is_right"]]
    origins = {(one["step"], one["saved_by"]) for one in restores}
    if len(origins) > 1:
        mistakes.append(f"the ranks have mixed the steps and lives {sorted(origins)}")

    restored = restores[0]["step"]
    if restored < max(written_steps, default=0):
        mistakes.append(f"step {max(written_steps)} was written")
    if kind == "agent":
        return mistakes  # A lost host also loses the steps that are being written.

    # While a step is being written, only one copy is free, and the kill may tear that one. The job
    # then falls back to its last durable step, or to the step that it has resumed from.
    saved_by_all = reached - 1
    last_durable = saved_by_all - saved_by_all % WRITE_INTERVAL
    is_fallback = was_writing and restored == max(last_durable, resumed)
    if restored < resumed:
        mistakes.append(f"the ranks had resumed from step {resumed}")
    elif restored < saved_by_all and not is_fallback:
        mistakes.append("held steps are lost")
    return mistakes


class StruckJobs:
    """Runs of `job.py` on the test hosts, each of which goes on from the one before."""

    def __init__(self, folder, hosts, seed):
        self._folder = folder
        self._hosts = hosts
        self._chance = random.Random(seed)
        self._journals = Journals(folder / "journals")
        self._screen_file = folder / "screen.txt"
        self._disk = SlowDisk(folder / "speed")
        self._launcher = None
        self._ranks = []
        """The records in which the present ranks have reported their restore."""
        self._written_steps = []
        (folder / "hosts.txt").write_text(_HOST_FILE)

    def launch(self, number):
        (self._folder / "job.toml").write_text(_JOB_FILE.format(number=number))
        command = [sys.executable, "-m", "runtime.launch", "--job", "job.toml", "-H", "hosts.txt"]
        command += ["--log-dir", "logs"]
        env = {
            "PYTHONPATH": os.pathsep.join([str(SlowDisk.SITE_FOLDER), str(ROOT)]),
            SlowDisk.SPEED_FILE_VARIABLE: str(self._disk.speed_file),
        }
        command += ["-x", SlowDisk.SPEED_FILE_VARIABLE]
        with open(self._screen_file, "w") as screen:
            streams = {"stdin": subprocess.DEVNULL, "stdout": screen, "stderr": screen}
            self._launcher = self._hosts.popen(
                "host5", *command, cwd=self._folder, env=env, **streams
            )

    def stop(self):
        self._launcher.terminate()
        self._launcher.wait(_PATIENCE_S)

    def wait_for_next_life(self, kind):
        """Wait until new ranks have restored, and judge that as the result of a kill of `kind`."""
        earlier_ranks = self._ranks
        earlier_life = earlier_ranks[0]["life"] if earlier_ranks else -1

        def list_restores():
            restores = self._journals.select("restored")
            life = max((one["life"] for one in restores), default=-1)
            return [one for one in restores if one["life"] == life > earlier_life]

        self._wait_until(lambda: (ranks := list_restores()) and len(ranks) == ranks[0]["world"])
        self._ranks = list_restores()

        last_records = list(map(self._find_last_record, earlier_ranks))
        reached = min((one["step"] for one in last_records), default=0)
        was_writing = any(one.get("is_writing") for one in last_records)
        earlier_count = len(self._written_steps)
        self._written_steps, held_steps = self._list_steps_on_disk()
        restored = self._ranks[0]["step"]
        # The new ranks may have gone on to write a step already.
        written_before = [step for step in self._written_steps if step <= reached + 1]
        resumed = earlier_ranks[0]["step"] if earlier_ranks else 0
        mistakes = list_mistakes(kind, reached, self._ranks, written_before, was_writing, resumed)
        if len(self._written_steps) < min(earlier_count, KEPT_STEPS):
            mistakes.append(f"only the written steps {self._written_steps} are left")
        # A write that is being committed just now has yet to remove the step before it.
        if len(held_steps) > 1 + (restored in held_steps):
            mistakes.append(f"the held steps {held_steps} are all kept")
        is_borrowed = any(one["is_borrowed"] for one in self._ranks)
        return Outcome(kind, reached, restored, mistakes, is_borrowed)

    def kill(self, kind):
        """Strike at a random moment, and return the outcome."""
        self._disk.lift_limit()
        if self._chance.random() < 0.7:
            self._disk.limit_speed(_SLOW_BYTES_PER_S)
        victim = self._chance.choice(self._ranks)
        step = victim["step"] + self._chance.randint(3, 6)
        self._wait_until(lambda: self._find_last_record(victim)["step"] >= step)

        if kind == "agent":
            self._kill_agent(victim)
            outcome = self.wait_for_next_life(kind)
            self._wait_until(lambda: "falls back to the last written step" in self._read_screen())
            return outcome

        # Three times in four, the rank dies within its `save`.
        shares = [self._chance.random(), 0]
        if self._chance.random() < 0.25:
            shares = [1, self._chance.random()]
        draft = self._folder / "kill.draft"
        draft.write_text(json.dumps(shares))
        draft.rename(self._folder / f"kill.{victim['life']}.{victim['rank']}")
        if kind == "master":
            # So the master changes before, between or after the offers, or during the write.
            time.sleep(self._chance.uniform(0, 0.4))
            self._kill_agent(self._journals.select("left")[-1])
        return self.wait_for_next_life(kind)

    def _kill_agent(self, record):
        self._hosts.exec(record["host"], "sh", "-c", f"kill -s KILL {record['agent_pid']}")

    def _find_last_record(self, rank):
        """Return the record of the last step of the process that has made the record `rank`."""
        steps = self._journals.select("step", rank["worker"], since=rank["at"])
        own_steps = [one for one in steps if one["life"] == rank["life"]]
        return max(own_steps, key=lambda one: one["step"], default=rank)

    def _list_steps_on_disk(self):
        """Return the written steps, and those that were written from memory."""
        written = []
        held = []
        for path in self._folder.glob("steps/*.manifest.json"):
            try:
                manifest = json.loads(path.read_text())["checkpoint"]
            except FileNotFoundError:
                return self._list_steps_on_disk()  # A newer step has just replaced it.
            (held if manifest.get("held") else written).append(manifest["step"])
        return written, held

    def _read_screen(self):
        return self._screen_file.read_text()

    def _wait_until(self, condition):
        deadline = time.monotonic() + _PATIENCE_S
        self._journals.refresh()
        while not condition():
            if self._launcher.poll() is not None or time.monotonic() > deadline:
                raise AssertionError(f"the job does not go on:\n{self._read_screen()[-4000:]}")
            time.sleep(0.04)
            self._journals.refresh()


def inject_kills(count, folder, hosts, seed):
    """Yield the outcomes of at least `count` kills, and of the stops between their jobs."""
    chance = random.Random(seed)
    jobs = StruckJobs(folder, hosts, seed)
    for number, done in enumerate(range(0, count, KILLS_PER_JOB)):
        jobs.launch(number)
        try:
            after_stop = jobs.wait_for_next_life("stop")
            if number:
                yield after_stop
            for kind in draw_kinds(chance, max(3, min(KILLS_PER_JOB, count - done))):
                yield jobs.kill(kind)
        finally:
            jobs.stop()
