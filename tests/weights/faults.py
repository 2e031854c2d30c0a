"""Kill and freeze the workers of `job.py`, cut their cables, and judge their journals."""

import json
import random
import subprocess
import sys
import time
from contextlib import contextmanager
from typing import NamedTuple

from tests.weights.job import VERSIONS_PER_START

STALL_TIMEOUT_S = 2
_PATIENCE_S = 180

TRAINERS = ["trainer-0", "trainer-1"]
REPLICAS = [["parallel-0", "parallel-1"], ["twin-0"], ["twin-1"], ["near-0"]]
"""`near` shares the trainers' host. The twins share another, so one fetches from the other."""
RECEIVERS = [worker for replica in REPLICAS for worker in replica]

KINDS = ["kill", "freeze", "cut"]
SIDES = ["sender", "receiver"]

_JOB_FILE = """
config = {{ replicas = ["parallel", "twin", "near"] }}
collocation = [["trainer", "near"]]

[global_env]
OMP_NUM_THREADS = "1"
RUNTIME_WEIGHTS_STALL_TIMEOUT_S = "{stall_timeout_s}"

[roles.trainer]
entry = "tests.weights.job:train"
kind = "elastic"
total = 2
per_group = 2
restart = {{ max = 1000 }}

[roles.near]
entry = "tests.weights.job:serve"
driver = false
restart = {{ max = 1000 }}

[roles.parallel]
entry = "tests.weights.job:serve"
kind = "elastic"
total = 2
driver = false
restart = {{ max = 1000 }}

[roles.twin]
entry = "tests.weights.job:serve"
total = 2
per_group = 2
driver = false
restart = {{ max = 1000 }}
"""

_HOST_FILE = """
host1 slots=3
host2 slots=2 role=parallel
host3 slots=2 role=twin
"""


class Outcome(NamedTuple):
    """What followed one fault."""

    kind: str
    victim: str
    was_in_transfer: bool
    freed_s: float | None
    """After a kill, the time until no survivor waited any more for a transfer with the victim."""
    recovered_s: float
    """The time from the end of the fault until every replica had a new version."""
    mistakes: list[str]

    def describe(self):
        moment = "in a transfer" if self.was_in_transfer else "between two"
        freed = "" if self.freed_s is None else f"free after {self.freed_s:.2f} s, "
        judgement = "; ".join(self.mistakes) or "right"
        return (
            f"{self.kind:6} {self.victim:10} {moment:13} "
            f"{freed}all current after {self.recovered_s:.1f} s: {judgement}"
        )


class Journals:
    """The records of all workers, read as they are written."""

    def __init__(self, folder):
        self._folder = folder
        self._read_bytes = {}
        self.records = []
        folder.mkdir()

    def refresh(self):
        for path in self._folder.iterdir():
            with open(path, "rb") as file:
                file.seek(self._read_bytes.get(path, 0))
                whole_lines = file.read().split(b"\n")[:-1]
            self._read_bytes[path] = self._read_bytes.get(path, 0)
            for line in whole_lines:
                self._read_bytes[path] += len(line) + 1
                self.records.append({"worker": path.stem, **json.loads(line)})

    def select(self, kind, worker=None, since=0.0):
        """Return the records of one kind, oldest first."""
        chosen = [
            record
            for record in self.records
            if record["kind"] == kind and record["at"] >= since
            if worker in (None, record["worker"])
        ]
        return sorted(chosen, key=lambda record: record["at"])


def list_wrong_weights(records):
    """Describe each record of a receiver whose weights were not those of its version."""
    mistakes = []
    for record in records:
        if record["version"] is None:
            continue
        lowest, highest = record["stamps"]
        is_published = lowest >= VERSIONS_PER_START
        is_of_version = lowest % VERSIONS_PER_START == record["version"]
        if lowest != highest or not is_published or not is_of_version:
            mistakes.append(f"{record['worker']} has reported {record}")
    return mistakes


class FaultyJob:
    """One run of `job.py` on three test hosts."""

    def __init__(self, folder, hosts, seed):
        self._hosts = hosts
        self._chance = random.Random(seed)
        self._screen_file = folder / "screen.txt"
        self._journals = Journals(folder / "journals")
        (folder / "job.toml").write_text(_JOB_FILE.format(stall_timeout_s=STALL_TIMEOUT_S))
        (folder / "hosts.txt").write_text(_HOST_FILE)

        command = [sys.executable, "-m", "runtime.launch", "--job", "job.toml", "-H", "hosts.txt"]
        command += ["--log-dir", "logs", "--shutdown-timeout", "1"]
        with open(self._screen_file, "w") as screen:
            streams = {"stdin": subprocess.DEVNULL, "stdout": screen, "stderr": screen}
            self._launcher = hosts.popen("host1", *command, cwd=folder, **streams)
        self._judged_until = 0.0

    def stop(self):
        """End the job, and wait for its launcher."""
        self._launcher.terminate()
        self._launcher.wait(_PATIENCE_S)

    def wait_until_all_current(self):
        """Wait until every receiver has a version that was published after this call."""
        began = time.monotonic()

        def list_behind():
            published = self._journals.select("published", TRAINERS[0], since=began)
            # The first of these may have been under way already.
            stamps = {record["stamp"] for record in published[1:]}
            held = self._journals.select("holds", since=began)
            current = {
                one["worker"] for one in held if one["stamps"] and one["stamps"][0] in stamps
            }
            return sorted(set(RECEIVERS) - current)

        self._wait_until(lambda: not list_behind(), lambda: f"new weights in {list_behind()}")
        return time.monotonic() - began

    def inject(self, kind, side):
        """Strike a random worker of one side, wait for the job to recover, and judge it."""
        victim = self._chance.choice(TRAINERS if side == "sender" else RECEIVERS)
        process = self._journals.select("start", victim)[-1]
        with self._prepare_signals(process) as send_signal:
            self._wait_for_moment(victim)
            struck_at = time.monotonic()
            # Half of the pauses outlast the time after which a transfer is given up.
            pause_s = self._chance.uniform(0, 2 * STALL_TIMEOUT_S)
            if kind == "kill":
                send_signal("KILL")
                self._wait_until(
                    lambda: self._journals.select("start", victim, since=struck_at),
                    lambda: f"the restart of {victim}",
                )
            elif kind == "freeze":
                send_signal("STOP")
                time.sleep(pause_s)
                send_signal("CONT")
            else:
                self._hosts.cut(process["host"])
                time.sleep(pause_s)
                self._hosts.heal()

        recovered_s = self.wait_until_all_current()
        freed_s = self._measure_freeing(victim, struck_at) if kind == "kill" else None
        was_in_transfer = self._is_in_transfer(victim, struck_at)
        mistakes = self._list_mistakes(kind, victim, struck_at)
        return Outcome(kind, victim, was_in_transfer, freed_s, recovered_s, mistakes)

    @contextmanager
    def _prepare_signals(self, process):
        """Start a shell on the victim's host beforehand, so that a signal arrives at once."""
        script = f'echo; while read name; do kill -s "$name" {process["pid"]}; done'
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}
        with self._hosts.popen(process["host"], "sh", "-c", script, **pipes) as shell:
            shell.stdout.readline()
            yield lambda name: shell.stdin.write(f"{name}\n".encode())

    def _wait_for_moment(self, victim):
        """Wait for a random moment. Three times in four, that is one within a transfer."""
        time.sleep(self._chance.uniform(0, 0.3))
        if self._chance.random() < 0.75:
            deadline = time.monotonic() + 5
            self._wait_until(
                lambda: (
                    self._is_in_transfer(victim, time.monotonic()) or time.monotonic() > deadline
                ),
                lambda: "a transfer",
            )

    def _list_transfers(self, victim, moment):
        """Return the receivers that were moving bytes at `moment`, as or from `victim`."""
        newest = {}
        for record in self._journals.select("sources", since=moment - 60):
            if record["at"] <= moment:
                newest[record["worker"]] = record["workers"]
        return [
            worker
            for worker, sources in newest.items()
            if sources and (worker == victim or victim in sources)
        ]

    def _is_in_transfer(self, victim, moment):
        return bool(self._list_transfers(victim, moment))

    def _measure_freeing(self, victim, killed_at):
        """Return when the last survivor was free: of its transfer, and a trainer of `publish`."""
        gang = next(ranks for ranks in [TRAINERS, *REPLICAS] if victim in ranks)
        freed_at = [killed_at]
        for worker in set(self._list_transfers(victim, killed_at)) - set(gang):
            changes = self._journals.select("sources", worker, since=killed_at)
            freed_at.append(next(one["at"] for one in changes if victim not in one["workers"]))
        for worker in set(TRAINERS) - set(gang):
            freed_at.append(self._journals.select("published", worker, since=killed_at)[0]["at"])
        return max(freed_at) - killed_at

    def _list_mistakes(self, kind, victim, struck_at):
        mistakes = list_wrong_weights(self._journals.select("holds", since=self._judged_until))
        self._judged_until = struck_at
        gang = next(ranks for ranks in [TRAINERS, *REPLICAS] if victim in ranks)
        for start in self._journals.select("start", since=struck_at):
            if kind != "kill" or start["worker"] not in gang:
                mistakes.append(f"{start['worker']} was restarted")
        return mistakes

    def _wait_until(self, condition, describe):
        deadline = time.monotonic() + _PATIENCE_S
        self._journals.refresh()
        while not condition():
            if self._launcher.poll() is not None or time.monotonic() > deadline:
                screen = self._screen_file.read_text()
                raise AssertionError(f"no sign of {describe()}:\n{screen[-4000:]}")
            time.sleep(0.01)
            self._journals.refresh()


def inject_faults(faults, folder, hosts, seed):
    """Inject each (kind, side) of `faults` into one job, and yield the outcomes."""
    job = FaultyJob(folder, hosts, seed)
    try:
        job.wait_until_all_current()
        for kind, side in faults:
            yield job.inject(kind, side)
    finally:
        job.stop()
