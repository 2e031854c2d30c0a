"""End a job in each way while its last step is written slowly, and while a process dies slowly.

The limits are a fraction of their defaults, and each delay outlasts the limit that it could meet.
The jobs mostly sleep, so one fixture plays them side by side, and the tests judge what was seen.
"""

import os
import secrets
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path
from typing import NamedTuple

import pytest

from runtime import CheckpointManager
from runtime.processes.ports import PortChooser
from tests.support import endings_program, processes
from tests.support.endings_program import JOB_FILE, STATE_BYTES, STEP
from tests.support.job import ROOT, Job
from tests.support.programs import FORKING_TORCHRUN
from tests.support.slowness import SlowDeath, SlowDisk
from tests.support.terminal import Terminal

# The first test waits for all jobs.
pytestmark = pytest.mark.timeout(900)

SHUTDOWN_TIMEOUT_S = 1
DRAIN_TIMEOUT_S = 15
DEATH_S = 12
"""This outlasts the shutdown timeout and the launcher's margin of 8 s together."""
WRITE_S = 32
"""This outlasts the two drain timeouts after which a save without progress is given up."""
FIRST_TIME_LIMIT_S = 8
PATIENCE_S = 240
JOBS_STARTING_AT_ONCE = 3
"""More jobs that start at once would take the CPU from those whose limits are running."""

JOB_NAME = "ending"
WITH_BLOCK_ENDINGS = ("with-block", "with-block-error", "with-block-sigusr1")


class Case(NamedTuple):
    """How one job saves and ends, and what is slow in it."""

    ending: str
    save: str
    """Either "durable" or "in-memory"."""
    disk: str = "slow"
    """One of "slow", "hung", "fast", and "late" for one that is fast once the trainer has ended."""
    dies_slowly: str = ""
    """One of "trainer", "engine", "child" and "writer", if any."""
    shutdown_timeout_s: float = SHUTDOWN_TIMEOUT_S
    drain_timeout_s: float = DRAIN_TIMEOUT_S
    is_per_node: bool = False
    """Whether the job has two nodes, each with a launcher and a rank, and no engine."""

    def __str__(self):
        words = [self.ending, self.save, self.disk, self.dies_slowly]
        if self.is_per_node:
            words.append("per-node")
        return "-".join(filter(None, words))


class Result(NamedTuple):
    exit_codes: set[int]
    """The exit codes of the job's launchers."""
    output: str
    steps: list[int]
    """The steps in storage once all processes of the job are gone."""
    restored_step: int | None
    description: str


# For each ending, this has its exit code and the process that dies slowly.
ENDINGS = {
    "finish": (0, "child"),
    "ctrl-c": (130, "trainer"),
    "sigterm-twice": (143, "engine"),
    "sighup-twice": (129, "trainer"),
    "stop": (143, "engine"),
    "restart": (0, "trainer"),
    "trainer-crash": (1, "trainer"),
    "engine-crash": (1, "engine"),
    "time-limit": (124, "child"),
    "launcher-killed": (-signal.SIGKILL, "trainer"),
    "with-block": (0, "child"),
    "with-block-error": (1, "engine"),
}
# Each of these resembles another ending, so one of the two has the durable write.
ONLY_IN_MEMORY = ("sighup-twice", "engine-crash", "time-limit", "with-block-error")


def list_cases_that_keep_the_step():
    cases = [Case("torchrun-crash", "durable")]
    for ending, (_, dies_slowly) in ENDINGS.items():
        durable = Case(ending, "durable")
        # A slow death and a slow write share a job, which saves a third of the CPU time. The write
        # takes its full time after the death, so that neither delay hides the other.
        in_memory = durable._replace(save="in-memory", dies_slowly=dies_slowly)
        cases.append(in_memory)
        if ending not in ONLY_IN_MEMORY:
            cases.append(durable)

    # The second node's writer outlasts the master, which leaves soon after the commit.
    per_node = Case("finish", "in-memory", "late", "writer", drain_timeout_s=PATIENCE_S)
    for ending in ("finish", "sigterm-twice", "trainer-crash"):
        cases.append(per_node._replace(ending=ending, is_per_node=True))
    return cases


KEEPING_CASES = list_cases_that_keep_the_step()
LOSING_CASES = [
    Case("sigterm", "in-memory", disk="hung", drain_timeout_s=1),
    Case("with-block-sigusr1", "in-memory", disk="hung", drain_timeout_s=1),
    Case("finish", "in-memory", disk="hung", drain_timeout_s=1),
    Case("with-block", "durable", disk="hung", drain_timeout_s=1),
    Case("finish", "in-memory", disk="hung", drain_timeout_s=1, is_per_node=True),
]
HEALTHY_CASE = Case("with-block", "durable", disk="fast", shutdown_timeout_s=PATIENCE_S)


# -- the tests ------------------------------------------------------------------------------------


@pytest.mark.parametrize("case", KEEPING_CASES, ids=str)
def test_the_last_step_is_kept(case, result):
    assert result.steps == [STEP], result.description
    expected_code = 1 if case.ending == "torchrun-crash" else ENDINGS[case.ending][0]
    assert result.exit_codes == {expected_code}, result.description
    for sign_of_loss in ("given up", "loses its", "could not", "WorkerFailureError"):
        assert sign_of_loss not in result.output, result.description
    assert "left running did not end" not in result.output, result.description
    if case.ending == "restart":
        assert result.restored_step == STEP, result.description


@pytest.mark.parametrize("case", LOSING_CASES, ids=str)
def test_a_lost_step_is_named_and_fails_the_job(case, result):
    assert result.steps == [], result.description
    assert 0 not in result.exit_codes, result.description
    assert f"the job has ended before step {STEP} was written" in result.output, result.description
    assert "has made no progress for 10 s" in result.output, result.description
    if case.ending in WITH_BLOCK_ENDINGS:
        assert "WorkerFailureError" in result.output, result.description
        assert "the block has ended without an error" not in result.output, result.description


@pytest.mark.parametrize("case", [HEALTHY_CASE], ids=str)
def test_a_healthy_with_block_prints_no_warning(case, result):
    assert (result.exit_codes, result.steps) == ({0}, [STEP]), result.description
    assert result.output == "the block has ended without an error\n", result.description


# -- playing the cases ----------------------------------------------------------------------------


@pytest.fixture(scope="module")
def played_cases(request, tmp_path_factory):
    """Play the cases of all selected tests to their ends, and return their futures by case."""
    tests = [test for test in request.session.items if test.path == request.path]
    cases = [test.callspec.params["case"] for test in tests]
    # The cases that take longest begin first.
    cases.sort(
        key=lambda case: (case.disk != "slow", case.ending != "time-limit", not case.dies_slowly)
    )
    start_slots = threading.Semaphore(JOBS_STARTING_AT_ONCE)
    futures = {}
    with ThreadPoolExecutor(len(cases)) as pool:
        for case in cases:
            folder = tmp_path_factory.mktemp("ending")
            start_slots.acquire()
            futures[case] = pool.submit(play, case, folder, start_slots)
    return futures


@pytest.fixture
def result(case, played_cases):
    return played_cases[case].result()


class EndedTooEarlyError(AssertionError):
    """The job has ended before its trainer had saved."""


def play(case, folder, start_slots):
    """Run the job of a case, and return its `Result`. The caller has taken a start slot for it."""
    time_limit_s = FIRST_TIME_LIMIT_S
    while True:
        with closing(EndingJob(case, folder / f"limit-{time_limit_s}")) as job:
            try:
                job.start_and_save(time_limit_s)
            except EndedTooEarlyError:
                # No event can hold back `--timeout`, so a busy machine needs a longer one.
                if case.ending != "time-limit" or time_limit_s > PATIENCE_S / 2:
                    start_slots.release()
                    raise
                time_limit_s *= 2
                continue
            except BaseException:
                start_slots.release()
                raise
            start_slots.release()
            return job.end()


class EndingJob:
    """The job of one case, with its slow disk and its slow death."""

    def __init__(self, case, folder):
        self._case = case
        self._folder = folder
        self._disk = SlowDisk(folder / "speed")
        self._launchers = []
        self._death = None
        self._command = None

    @property
    def _job(self):
        """Return the launcher of the rank on which the test acts."""
        return self._launchers[-1]

    def start_and_save(self, time_limit_s):
        """Start the job, and return once its trainer has called `save`."""
        self._folder.mkdir()
        # The disk hangs until the job ends, so that the whole write is left however late that is.
        if self._case.disk != "fast":
            self._disk.hang()
        self._launchers = self._launch(time_limit_s)

        self._wait_for_file("trainer.pid")
        if self._case.ending != "torchrun-crash" and not self._case.is_per_node:
            self._wait_for_file("engine.pid")
        if self._case.dies_slowly not in ("", "writer"):
            pid = self._read_number(f"{self._case.dies_slowly}.pid")
            try:
                self._death = SlowDeath(pid, DEATH_S)
            except OSError as error:
                if processes.is_alive(pid):
                    raise
                raise EndedTooEarlyError(self._job.describe()) from error
        self._touch(f"save-{self._case.save}")
        self._wait_for_file("trainer-saved")
        if self._case.is_per_node:
            self._wait_for_file("first-rank-saved")

    def end(self):
        """End the job, let the disk write, and return the `Result` once all processes are gone."""
        self._begin_ending()
        self._wait_until(self._has_trainer_ended, "the trainer has ended")
        if self._death is not None:
            self._wait_until(lambda: self._death.has_ended, "the slow death was over")
        if self._case.dies_slowly == "writer":
            self._wait_until(self._list_writers, "the writer has started")
            (writer,) = self._list_writers()
            self._death = SlowDeath(writer.pid, DEATH_S)
        if self._case.disk == "slow":
            self._disk.limit_speed(STATE_BYTES / WRITE_S)
        elif self._case.disk == "late":
            self._disk.lift_limit()

        exit_codes = {self._wait_for_exit(launcher) for launcher in self._launchers}
        if self._command is not None:
            _, errors = self._command.communicate(timeout=PATIENCE_S)
            assert self._command.returncode == 0, errors + self._describe()

        steps = CheckpointManager(self._folder / "checkpoints").list_checkpoints_sync()
        restored_step = None
        with suppress(FileNotFoundError):
            restored_step = self._read_number("restored")
        output = "".join(launcher.out + launcher.err for launcher in self._launchers)
        return Result(exit_codes, output, steps, restored_step, self._describe())

    def close(self):
        if self._death is not None:
            self._death.release()
        if self._command is not None and self._command.returncode is None:
            self._command.kill()
            self._command.communicate()
        for launcher in self._launchers:
            launcher.close()

    def _launch(self, time_limit_s):
        """Start the job's launchers, and return them."""
        case = self._case
        env = {
            "PYTHONPATH": f"{ROOT}:{SlowDisk.SITE_FOLDER}",
            "OMP_NUM_THREADS": "1",
            SlowDisk.SPEED_FILE_VARIABLE: str(self._disk.speed_file),
        }
        if case.ending == "torchrun-crash":
            env["RUNTIME_DRAIN_TIMEOUT"] = str(case.drain_timeout_s)
            torchrun = FORKING_TORCHRUN.removeprefix("python -m ")
            options = ["--standalone", "--local-addr=127.0.0.1", endings_program.__file__]
            return [Job(options, cwd=self._folder, env=env, program=torchrun)]

        options = [
            f"--shutdown-timeout={case.shutdown_timeout_s}",
            f"--drain-timeout={case.drain_timeout_s}",
        ]
        if case.ending in WITH_BLOCK_ENDINGS:
            return [Job(options, cwd=self._folder, env=env, program=endings_program.__name__)]
        if case.is_per_node:
            env["RUNTIME_JOB_KEY"] = secrets.token_hex(32)
            endpoint = f"127.0.0.1:{PortChooser(None).choose()}"
            options += ["--nnodes=2", f"--rdzv-endpoint={endpoint}", "--preload=none"]
            script = endings_program.__file__
            return [
                Job([*options, f"--node-rank={node}", script], cwd=self._folder, env=env)
                for node in range(2)
            ]

        (self._folder / "job.toml").write_text(JOB_FILE)
        options += ["--job=job.toml", f"--name={JOB_NAME}", "--preload=none"]
        if case.ending == "time-limit":
            options.append(f"--timeout={time_limit_s}")
        return [Job(options, cwd=self._folder, env=env)]

    def _begin_ending(self):
        match self._case.ending:
            case "finish" | "with-block":
                self._touch("finish")
            case "trainer-crash":
                self._touch("crash-trainer")
            case "torchrun-crash":
                # After an exception, the rank itself would wait for its save.
                os.kill(self._read_number("trainer.pid"), signal.SIGKILL)
            case "engine-crash":
                self._touch("crash-engine")
            case "with-block-error":
                self._touch("crash-driver")
            case "ctrl-c":
                self._job.signal(signal.SIGINT)
            case "sigterm":
                self._job.signal(signal.SIGTERM)
            case "with-block-sigusr1":
                # The agent takes this for a scheduler's stop, and waits for the driver to leave.
                os.kill(self._job.agent().pid, signal.SIGUSR1)
                self._wait_until(self._has_trainer_ended, "the trainer has ended")
                self._touch("finish")
            case "sigterm-twice":  # The command `timeout` signals its child and then its group.
                self._signal_twice(signal.SIGTERM)
            case "sighup-twice":  # When a terminal is closed, both the shell and the kernel signal.
                self._signal_twice(signal.SIGHUP)
            case "launcher-killed":
                self._job.signal(signal.SIGKILL)
            case "stop":
                self._command = Terminal(self._job).start("stop", JOB_NAME)
            case "restart":
                self._command = Terminal(self._job).start("restart", "trainer", "--job", JOB_NAME)
            case ending:
                assert ending == "time-limit"

    def _signal_twice(self, number):
        def is_any_pending():
            return any(is_signal_pending(launcher.pid, number) for launcher in self._launchers)

        for launcher in self._launchers:
            launcher.signal(number)
        # The kernel would merge the second signal with a first one that is still pending.
        self._wait_until(
            lambda: not is_any_pending(), "the launchers took the first signal", interval_s=0.001
        )
        for launcher in self._launchers:
            launcher.signal(number)

    def _wait_for_exit(self, launcher):
        """Return a launcher's exit code, once all of its processes are gone."""
        self._wait_until(lambda: launcher.popen.poll() is not None, "the launcher has ended")
        # An agent goes on writing after its launcher or torchrun has ended.
        self._wait_until(lambda: not launcher.processes(), "all processes were gone", interval_s=1)
        return launcher.wait()

    def _list_writers(self):
        return [each for each in self._job.processes() if "checkpoint.writer" in each.command]

    def _describe(self):
        return "".join(launcher.describe() for launcher in self._launchers)

    def _has_trainer_ended(self):
        """Tell whether the trainer's function has ended. Its process may wait for the save."""
        if (self._folder / "trainer-ends").exists():
            return True
        return not processes.is_alive(self._read_number("trainer.pid"))

    def _touch(self, name):
        (self._folder / name).touch()

    def _read_number(self, name):
        return int((self._folder / name).read_text())

    def _wait_for_file(self, name):
        path = self._folder / name
        self._wait_until(lambda: path.exists() or self._job.popen.poll() is not None, name)
        if not path.exists():
            raise EndedTooEarlyError(f"the file {name} is missing{self._describe()}")

    def _wait_until(self, condition, what, interval_s=0.2):
        """Wait for a condition. Unlike `Job.wait_until`, this outlasts the launcher."""
        deadline = time.monotonic() + PATIENCE_S
        while not condition():
            assert time.monotonic() < deadline, f"waited in vain for: {what}{self._describe()}"
            time.sleep(interval_s)


def is_signal_pending(pid, number):
    status_lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    (mask,) = [line.split()[1] for line in status_lines if line.startswith("ShdPnd:")]
    return bool(int(mask, 16) & (1 << (number - 1)))
