"""Inject faults into `job.py`, and compare the verdicts that come unasked with the truth."""

import json
import os
import random
import signal
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from tests.support.job import ROOT
from tests.support.programs import SHARE_TORCH

JOB_SOURCE = Path(__file__).with_name("job.py")
RELEASE_SIGNAL = signal.SIGVTALRM
ROLE_SIZES = {"trainer": 3, "rollout": 2, "reward": 2}
_PATIENCE_S = 240

_JOB_FILE = """
name = "hangs"
global_env = {{ OMP_NUM_THREADS = "1" }}

[roles.trainer]
entry = "tests.hangs.job:train"
kind = "elastic"
total = {trainer}

[roles.rollout]
entry = "tests.hangs.job:roll_out"
total = {rollout}
driver = false

[roles.reward]
entry = "tests.hangs.job:Reward"
total = {reward}
driver = false
""".format(**ROLE_SIZES)


class Fault(NamedTuple):
    """One kind of fault, and the verdict that is right for it."""

    name: str
    role: str
    verdict: str = "hang"
    is_final: bool = False
    """The job cannot go on after it."""

    @property
    def stops_process(self):
        return self.name.endswith("stopped")


FAULTS = [
    Fault("asleep", "trainer"),
    Fault("socket", "trainer"),
    Fault("thread lock", "trainer"),
    Fault("endless loop", "trainer", verdict="busy"),
    Fault("holds GIL", "trainer"),
    Fault("stopped", "trainer"),
    Fault("loader", "trainer"),
    Fault("lock holder", "trainer"),
    Fault("misses barrier", "trainer"),
    Fault("reward asleep", "reward"),
    Fault("reward holds GIL", "reward"),
    Fault("reward stopped", "reward"),
    Fault("circle", "reward", verdict="deadlock"),
    Fault("extra barrier", "trainer", verdict="mismatch", is_final=True),
    Fault("other group", "trainer", verdict="deadlock", is_final=True),
    Fault("skipped backward", "trainer", verdict="deadlock", is_final=True),
]


class Result(NamedTuple):
    """What followed one injection."""

    fault: Fault
    victim: str
    seconds: float
    """The time from the fault to its verdict on the screen."""
    mistakes: list[str]
    screen: str

    def describe(self):
        judgement = "; ".join(self.mistakes) or "right"
        return f"{self.fault.name:17} {self.victim:10} {self.seconds:5.1f} s  {judgement}"


def find_marked_line(fault):
    """Return the number of the line of `job.py` on which `fault` gets stuck."""
    lines = JOB_SOURCE.read_text().splitlines()
    marker = f"# stuck: {fault.name}"
    return next(number for number, line in enumerate(lines, 1) if line.endswith(marker))


def is_blamed_rightly(fault, victim, culprits):
    """Return whether `culprits` are those of the fault. A deadlock names its whole circle."""
    if fault.name == "circle":
        return sorted(culprits) == [victim, "rollout-0", "rollout-1"]
    if fault.verdict == "deadlock":
        return culprits[:1] == [victim]
    return culprits == [victim]


def list_mistakes(fault, victim, verdict, screen, has_limit):
    """Return what is wrong with a verdict, and with its text on the screen."""
    mistakes = []
    kind = fault.verdict
    if kind == "hang" and not has_limit and not fault.stops_process:
        kind = "stall"  # There is no proof.
    if verdict["verdict"] != kind:
        mistakes.append(f"the verdict is {verdict['verdict']}")

    culprits = {culprit["worker"]: culprit for culprit in verdict["culprits"]}
    if not is_blamed_rightly(fault, victim, list(culprits)):
        return [*mistakes, f"the culprits are {list(culprits)}"]
    if victim not in screen:
        mistakes.append("the screen does not name the victim")
    if fault.stops_process:
        return mistakes

    line = find_marked_line(fault)
    culprit = culprits[victim]
    if (culprit["file"], culprit["line"]) != (str(JOB_SOURCE), line):
        mistakes.append(f"the place is {culprit['file']}:{culprit['line']}, and not line {line}")
    if f"job.py:{line}" not in screen:
        mistakes.append("the screen does not show the line")
    return mistakes


class InjectedJob:
    """One run of `job.py` in `folder`: on this machine, or on three of the test `hosts`."""

    def __init__(self, folder, limit_s, hosts=None):
        self._folder = folder
        self._hosts = hosts
        self._screen_file = folder / "screen.txt"
        self._has_limit = limit_s is not None
        self._order_count = 0
        folder.mkdir()
        (folder / "job.toml").write_text(_JOB_FILE)

        command = [sys.executable, "-m", "runtime.launch", *SHARE_TORCH, "--job", "job.toml"]
        command += ["--log-dir", str(folder / "logs"), "--shutdown-timeout", "1"]
        if limit_s is not None:
            command += ["--hang-timeout", str(limit_s)]
        with open(self._screen_file, "w") as screen:
            streams = {"stdin": subprocess.DEVNULL, "stdout": screen, "stderr": screen}
            if hosts is None:
                self._launcher = subprocess.Popen(command, cwd=folder, env=_make_env(), **streams)
            else:
                command += ["--hosts", "host1:1,host2:1,host3:1"]
                self._launcher = hosts.popen("host1", *command, cwd=folder, **streams)

    def read_screen(self):
        return self._screen_file.read_text()

    def read_verdicts(self):
        """Return the verdicts in the job's event log, with the oldest first."""
        events = []
        for path in self._folder.glob("logs/*/history/*.events.jsonl"):
            whole_lines = path.read_text().split("\n")[:-1]
            events += [json.loads(line) for line in whole_lines]
        events.sort(key=lambda event: event.get("at", 0))
        return [event["verdict"] for event in events if event.get("kind") == "verdict"]

    def wait_for_steps(self, count):
        """Wait until the job has made `count` more steps."""
        target = self._read_step() + count
        self._wait_until(lambda: self._read_step() >= target, f"step {target}")

    def inject(self, fault, victim):
        """Make `victim` show `fault`, and wait for the verdict. Release it if that is possible."""
        earlier_verdicts = len(self.read_verdicts())
        screen_start = len(self.read_screen())
        confirmation = self._order_fault(fault, victim)

        def is_confirmed():
            # On a busy machine, the job may pause for longer than the limit before the victim
            # obeys. A verdict that has come before the confirmation is not about this fault.
            nonlocal earlier_verdicts, screen_start
            so_far = len(self.read_verdicts()), len(self.read_screen())
            if confirmation.exists():
                return True
            earlier_verdicts, screen_start = so_far
            return False

        self._wait_until(is_confirmed, f"{victim} to show {fault.name}")
        struck_at = time.monotonic()
        process = json.loads(confirmation.read_text())

        def has_verdict():
            return len(self.read_verdicts()) > earlier_verdicts

        def is_verdict_shown():
            # The notice that the previous fault is over may come after this one was ordered.
            text = self.read_screen()[screen_start:]
            return text.endswith("\n") and "moving again" not in text.splitlines()[-1]

        self._wait_until(has_verdict, f"a verdict on {fault.name} in {victim}")
        self._wait_until(is_verdict_shown, "the screen")
        seconds = time.monotonic() - struck_at
        verdict = self.read_verdicts()[earlier_verdicts]
        screen = self.read_screen()[screen_start:]

        if not fault.is_final:
            self._send_signal(process, signal.SIGCONT if fault.stops_process else RELEASE_SIGNAL)
        mistakes = list_mistakes(fault, victim, verdict, screen, self._has_limit)
        return Result(fault, victim, seconds, mistakes, screen)

    def stop(self):
        """End the job, and wait for its launcher."""
        self._launcher.terminate()
        self._launcher.wait(_PATIENCE_S)

    def _order_fault(self, fault, victim):
        """Order a fault, and return the file in which the victim will confirm its host and pid."""
        self._order_count += 1
        order = {"number": self._order_count, "fault": fault.name, "victim": victim}
        draft = self._folder / "order.new"
        draft.write_text(json.dumps(order))
        draft.replace(self._folder / "order.json")
        return self._folder / f"struck-{self._order_count}.json"

    def _send_signal(self, process, number):
        command = ["sh", "-c", f"kill -{int(number)} {process['pid']}"]
        if self._hosts is None:
            subprocess.run(command, check=True)
        else:
            self._hosts.exec(process["host"], *command)

    def _read_step(self):
        """Return the job's step, which is the length of a file that grows with each one."""
        path = self._folder / "steps"
        return path.stat().st_size if path.exists() else 0

    def _wait_until(self, condition, what):
        deadline = time.monotonic() + _PATIENCE_S
        while not condition():
            is_running = self._launcher.poll() is None
            assert is_running, f"the job ended before {what}:\n{self.read_screen()[-4000:]}"
            assert time.monotonic() < deadline, f"no sign of {what}:\n{self.read_screen()[-4000:]}"
            time.sleep(0.1)


def _make_env():
    return {**os.environ, "PYTHONPATH": str(ROOT)}


@contextmanager
def run_job(folder, limit_s, hosts=None):
    """Run an `InjectedJob` for the length of a `with` block."""
    job = InjectedJob(folder, limit_s, hosts)
    try:
        yield job
    finally:
        job.stop()


def inject_faults(faults, folder, seed, limit_s, hosts=None):
    """Inject each fault at a random rank and moment, and yield the results.

    One job takes the faults until one of them is final. A `limit_s` of None is the learned limit.
    """
    chance = random.Random(seed)
    # A limit is learned from the steps before the fault. One that is given needs none.
    fewest_steps = 15 if limit_s is None else 4
    remaining = list(faults)
    job_count = 0
    while remaining:
        job_count += 1
        with run_job(folder / f"job-{job_count}", limit_s, hosts) as job:
            while remaining:
                fault = remaining.pop(0)
                victim = f"{fault.role}-{chance.randrange(ROLE_SIZES[fault.role])}"
                job.wait_for_steps(chance.randrange(fewest_steps, 2 * fewest_steps))
                yield job.inject(fault, victim)
                if fault.is_final:
                    break
