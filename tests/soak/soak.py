"""Play one soak: launch the job, strike it round by round, let it end, and check its history."""

import json
import random
import subprocess
import time
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from tests.soak import checks
from tests.soak.faults import Injector
from tests.soak.hosts import JOB_NAME, make_site
from tests.soak.job import ROLLOUTS
from tests.soak.records import History
from tests.soak.schedule import KINDS, draw_schedule, format_schedule

# The job makes progress when each of these kinds of record is new.
_SIGNS_OF_PROGRESS = (
    "step",
    "wrote counter",
    "in lock",
    "acked item",
    "acked shard",
    "weights",
    "graded",
)
_HANG_S = 120
"""A job hangs if it makes no progress for so long after all was mended, even on a busy machine."""
_PRELOAD = ["numpy", "psutil", "runtime.checkpoint.manager", "runtime.datasets.registry"]


@dataclass(frozen=True)
class Setup:
    """A soak. Its seed chooses the faults and the kind of job, but cannot fix the timing."""

    seed: int
    rounds: int = 6
    heartbeat_timeout: float = 10
    uses_torch: bool = False
    is_broken: bool = False
    schedule: list | None = None
    """The faults to play in place of drawn ones."""

    @property
    def has_spare(self):
        """Tell whether a spare replaces a lost host. Otherwise the trainer shrinks."""
        return self.seed % 2 == 0

    @property
    def has_shared_home(self):
        return self.seed % 4 >= 2

    @property
    def restarts(self):
        return 0 if self.seed % 5 == 4 else 99

    @property
    def ends_during_last_fault(self):
        return self.seed % 3 == 0 and self.restarts > 0

    @property
    def hosts(self):
        count = 5 if self.has_spare else 4
        return [f"host{number}" for number in range(1, count + 1)]


class Join(NamedTuple):
    """A run of `peer-runtime join`."""

    host: str
    log: Path
    process: subprocess.Popen

    def has_joined(self):
        return " joins job" in self.log.read_text()


@dataclass
class Outcome:
    """What a soak has seen beside the job's own records."""

    setup: Setup
    history: History
    faults: list = field(default_factory=list)
    joins: list = field(default_factory=list)
    exit_code: int | None = None
    last_screen: str = ""
    violations: list = field(default_factory=list)

    def describe(self):
        hits = sum(fault.has_hit for fault in self.faults)
        lines = [f"seed {self.setup.seed}: {hits} faults hit, exit code {self.exit_code}"]
        lines.append(f"records: {self.history.count_kinds()}")
        for promise in sorted({violation.promise for violation in self.violations}):
            texts = [text for broken, text in self.violations if broken == promise]
            lines.append(f"VIOLATION of {promise!r} ({len(texts)} times), first: {texts[0]}")
        return "\n".join(lines)


def play(setup, folder):
    """Play a soak in an empty folder, and return its `Outcome`."""
    variables = {}
    if setup.uses_torch:
        variables["RUNTIME_SOAK_TORCH"] = 1
    if setup.is_broken:
        variables["RUNTIME_SOAK_BROKEN"] = 1
    with make_site(folder, setup.has_shared_home, variables) as site:
        return _Soak(setup, site).run()


def _wait_until(condition, seconds):
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(0.3)
    return True


class _Soak:
    def __init__(self, setup, site):
        self._setup = setup
        self._site = site
        self._began = time.monotonic()
        self._draw = random.Random(setup.seed)
        self._history = History(site.folder)
        self._injector = Injector(site, setup.hosts, self._history, self._draw)
        self._stop_file = site.folder / "stop"
        self._calm_file = site.folder / "calm"
        self._outcome = Outcome(setup, self._history)

    def run(self):
        setup = self._setup
        schedule = setup.schedule or draw_schedule(self._draw, setup.rounds, setup)
        self._say(f"seed {setup.seed} in {self._site.folder}: {format_schedule(schedule)}")
        self._calm_file.touch()
        self._launch()

        is_going = self._require_progress()
        for number, planned in enumerate(schedule, start=1):
            if not is_going:
                break
            if number == len(schedule) and setup.ends_during_last_fault:
                self._stop_file.touch()
            faults = self._play_round(planned)
            is_going = self._recover(faults)

        self._end_job()
        if setup.is_broken:
            self._leave_damage()
        self._history.refresh()
        self._outcome.violations += checks.check_all(self._outcome, self._site)
        return self._outcome

    def _say(self, text):
        print(f"{time.monotonic() - self._began:6.1f} {text}", flush=True)

    def _violate(self, promise, text):
        self._outcome.violations.append(checks.Violation(promise, text))

    # -- the job's start and end --------------------------------------------------------------

    def _launch(self):
        setup = self._setup
        folder = self._site.folder
        timeout_ms = int(setup.heartbeat_timeout * 1000)
        (folder / "runtime.toml").write_text(f"[coordinator]\nheartbeat_timeout_ms = {timeout_ms}")
        (folder / "job.toml").write_text(_make_job_file(setup))
        # With `--python`, workers would not be forked, and each would import everything itself.
        host_lines = [f"{host} python={self._site.python}\n" for host in setup.hosts]
        (folder / "hosts.txt").write_text("".join(host_lines))

        words = ["launch", "--job", "job.toml", "--detach", "--hostfile", "hosts.txt"]
        words += ["--join-timeout", 180, "--connect-timeout", 120]
        if setup.has_spare:
            words += ["--spares", 1]
        launch = self._site.run_command(*words)
        assert launch.returncode == 0, launch.stderr

    def _end_job(self):
        self._stop_file.touch()
        if self._setup.is_broken:
            # This job hangs after its last record, so there is no need to wait long.
            has_ended = not _wait_until(lambda: self._find_records("final"), _HANG_S)
        else:
            has_ended = _wait_until(lambda: not self._is_running(), _HANG_S)
        if not has_ended:
            screen = self._site.run_command("status", JOB_NAME).stdout
            self._violate("no hang", f"the job does not end:\n{screen}")
            self._site.run_command("stop", JOB_NAME, "--force")

        # A host that was cut off ends its processes only after the heartbeat timeout.
        hosts = self._setup.hosts
        limit = self._setup.heartbeat_timeout + 30
        _wait_until(lambda: not any(map(self._site.list_processes, hosts)), limit)
        self._outcome.exit_code = self._ask_status().get("exit_code")
        status = self._site.run_command("status", JOB_NAME)
        self._outcome.last_screen = status.stdout + status.stderr

    def _leave_damage(self):
        """Break the two promises that the job cannot break from within."""
        self._site.hosts.path("host2", "/dev/shm/left-over").touch()
        for part in (self._site.folder / "steps").glob("*.parts/rank0.bin"):
            part.write_bytes(part.read_bytes()[::-1])

    def _ask_status(self):
        status = self._site.run_command("status", JOB_NAME, "--json")
        return json.loads(status.stdout or "{}")

    def _is_running(self):
        return any(map(self._site.find_agent, self._setup.hosts))

    # -- faults -------------------------------------------------------------------------------

    def _play_round(self, planned_faults):
        """Play faults that begin a second apart, and return them when all have ended."""
        self._calm_file.unlink()
        self._history.refresh()
        faults = [self._injector.aim(planned) for planned in planned_faults]

        # Let the lock be held on the host that may be lost, where it matters most.
        hold_files = [
            self._site.folder / f"hold-lock.{fault.host}"
            for fault in faults[:1]
            if KINDS[fault.kind].may_lose_host or fault.kind in ("cut", "freeze")
        ]
        for path in hold_files:
            path.touch()

        timeline = []
        for second, (fault, planned) in enumerate(zip(faults, planned_faults, strict=True), 1):
            timeline.append((second, self._begin, fault))
            timeline.append((second + planned.seconds, self._injector.end, fault))
        start = time.monotonic()
        try:
            for moment, action, fault in sorted(timeline, key=lambda event: event[0]):
                time.sleep(max(0, start + moment - time.monotonic()))
                action(fault)
        finally:
            # If the soak is interrupted, a held process would keep its host from being removed.
            self._injector.release_slow_deaths()

        for path in hold_files:
            path.unlink()
        self._outcome.faults += faults
        return faults

    def _begin(self, fault):
        self._injector.begin(fault)
        hosts = " and ".join(fault.list_hosts())
        missed = "" if fault.has_hit else " (no victim)"
        master = self._injector.find_master()
        self._say(f"{fault.kind} of {fault.target} on {hosts}{missed}; the master was {master}")

    def _recover(self, faults):
        """Bring lost hosts back, and return whether the job goes on."""
        # The job may go on without the lost hosts, or it may need them.
        self._wait_for_progress(self._setup.heartbeat_timeout + 8)
        self._join_lost_hosts()
        if not self._require_progress():
            return False
        self._calm_file.touch()
        if self._stop_file.exists():
            return True

        stage = self._ask_status().get("stage")
        if stage != "running" and self._is_running() and self._wait_for_progress(_HANG_S):
            self._violate("status finds the job", f"a running job is called {stage}")

        began = faults[0].began
        step_times = [began, *(step.time for step in self._history.find("step", began))]
        pause = max(later - earlier for earlier, later in pairwise(step_times))
        kinds = "+".join(fault.kind for fault in faults)
        self._say(f"recovered from {kinds}; training paused for {pause:.1f} s")
        return True

    def _join_lost_hosts(self):
        """Join each host that has no agent, as a boot script would."""
        for host in self._setup.hosts:
            for _ in range(4):
                if self._site.find_agent(host) or self._stop_file.exists():
                    break
                if self._is_running():
                    self._join(host)

    def _join(self, host):
        words = ["join", JOB_NAME]
        if not self._setup.has_shared_home:
            self._history.refresh()
            words += ["--host", self._injector.find_master()]
        log = self._site.folder / "logs" / f"join-{len(self._outcome.joins)}"
        join = Join(host, log, self._site.start_command(host, words, log))
        self._outcome.joins.append(join)

        _wait_until(lambda: join.has_joined() or join.process.poll() is not None, 60)
        if join.has_joined():
            self._say(f"{host} has joined")
        else:
            self._say(f"{host} has not joined: {log.read_text()[-200:].strip()}")
        time.sleep(2)

    # -- progress -----------------------------------------------------------------------------

    def _find_records(self, kind, since=0.0):
        self._history.refresh()
        return self._history.find(kind, since)

    def _list_missing_progress(self, since):
        if self._stop_file.exists():
            return []
        self._history.refresh()
        return [kind for kind in _SIGNS_OF_PROGRESS if not self._history.find(kind, since)]

    def _wait_for_progress(self, seconds):
        """Return whether every part of the job makes progress within so many seconds."""
        since = time.monotonic()
        _wait_until(
            lambda: not self._list_missing_progress(since) or not self._is_running(), seconds
        )
        return self._is_running() and not self._list_missing_progress(since)

    def _require_progress(self):
        """Return whether the job goes on. It may have ended, but it must not hang."""
        since = time.monotonic()
        if self._wait_for_progress(_HANG_S):
            return True
        if self._is_running():
            missing = self._list_missing_progress(since)
            self._violate("no hang", f"no record of {missing} for {_HANG_S} s")
        return False


def _make_job_file(setup):
    trainer = ['kind = "elastic"', "nproc_per_node = 1"]
    trainer.append('nnodes = "3"' if setup.has_spare else 'nnodes = "2:4"')
    if not setup.uses_torch:
        trainer += ["comm_auto_setup_process_group = false", "comm_pre_check = false"]
    roles = {
        "rollout": [f"total = {ROLLOUTS}", "per_group = 2"],
        "buffer": ["driver = false"],
        "trainer": trainer,
        "grading": [],
    }

    lines = [f'name = "{JOB_NAME}"', 'device_type = "CPU"']
    for name, options in roles.items():
        lines.append(f"[roles.{name}]")
        lines.append(f'entry = "tests.soak.job:{name}"')
        lines.append(f"restart = {{ max = {setup.restarts} }}")
        preload = ["torch"] if name == "trainer" and setup.uses_torch else _PRELOAD
        lines.append(f"preload = {json.dumps(preload)}")
        lines += options
    return "\n".join(lines) + "\n"
