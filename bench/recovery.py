"""Measure the time that a training loses to a failure, beside torchrun with DCP's `async_save`.

Two ranks train a small Llama of transformers (`recovery_job.py`). Both sides write a checkpoint
every 20 steps, and ours also holds each step in memory. Each fault comes half way between two
checkpoints. The time *lost* runs from the fault to the end of the first new step, less one usual
step. Every run must end with the weights of an undisturbed one.

The ranks train on the GPUs if there are any, and share the GPU if there is only one. On test hosts
they always train on the CPU.

On one host, rank 1 is killed, then raises, and then hangs. On test hosts, which need root, the host
of rank 1 loses its power while a third one waits.

A last run gives each rank 2 GiB more state, on a mount of rclone that reads and writes at 100 MB/s.
It needs root, and ends at the first step after the kill.

Neither side ends a hang by default, so both get a limit of 10 s. torchrun gets
TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1: without that, the new ranks of torch 2.13 wait in the old
store for ever.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import json
import os
import shutil
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from bench import common, gpus, timing
from bench.common import Side
from bench.results import Row
from tests.support.hosts import make_testbed
from tests.support.real_storage import mount_folder

STEPS_BETWEEN_CHECKPOINTS = 20
HANG_LIMIT_S = 10
RUN_LIMIT_S = 400
BALLAST_BYTES = 2 << 30
SLOW_BYTES_PER_S = 100 * 10**6
ENV = {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1", "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"}

KILL = "kill: lost, s"
KILL_RESTART = "kill: until the first finished step, s"
EXCEPTION = "exception: lost, s"
HANG = "hang: lost beyond its limit, s"
POWER = "power loss: lost, s"
REDONE = "most steps redone"
SAVE_SHARE = "share of a step in `save`, %"


class Stamp(NamedTuple):
    """Something that a rank has done."""

    what: str
    at: float
    value: Any
    rank: int
    earlier_faults: int


class Cost(NamedTuple):
    """What one fault has cost."""

    lost_s: float
    restart_s: float
    """The time from the fault until all ranks have finished a step, which may be a redone one."""
    redone_steps: int


class Training:
    """The schedule of all runs, and the weights with which they must end."""

    def __init__(self, device: str) -> None:
        self.device = device
        interval = timing.scale_count(STEPS_BETWEEN_CHECKPOINTS, least=4)
        # The first checkpoint comes early, since the steps before it would only cost time.
        self.written_steps = [2, 2 + interval, 2 + 2 * interval]
        self.fault_steps = [step + interval // 2 + 1 for step in self.written_steps]
        self.undisturbed_weights = ""

    def prepare(
        self, cwd: Path, side: str, faults: Mapping[int, str], ballast_bytes: int = 0
    ) -> None:
        """Put the script and its plan into a folder. `faults` has the kind of each by its step."""
        shutil.copy(common.ROOT / "bench" / "recovery_job.py", cwd / "train.py")
        plan = {
            "side": side,
            "device": self.device,
            "steps": self.fault_steps[-1] + 2,
            "written_steps": self.written_steps,
            "faults": faults,
            "ballast_bytes": ballast_bytes,
            "hang_limit_s": HANG_LIMIT_S,
        }
        (cwd / "plan.json").write_text(json.dumps(plan))

    def check_weights(self, stamps: Sequence[Stamp]) -> None:
        if select(stamps, "weights")[-1].value != self.undisturbed_weights:
            raise RuntimeError("the final weights differ from those of the run without faults")


# -- from stamps to figures ---------------------------------------------------------------------


def read_stamps(cwd: Path) -> list[Stamp]:
    """Return the stamps of all processes, the latest last."""
    stamps = []
    for path in cwd.glob("stamps.*"):
        stamps += [Stamp(*json.loads(line)) for line in path.read_text().splitlines()]
    return sorted(stamps, key=lambda stamp: stamp.at)


def select(stamps: Sequence[Stamp], what: str) -> list[Stamp]:
    return [stamp for stamp in stamps if stamp.what == what]


def compute_usual_step_s(stamps: Sequence[Stamp]) -> float:
    ends = [stamp.at for stamp in select(stamps, "step") if stamp.rank == 1]
    return statistics.median(later - earlier for earlier, later in itertools.pairwise(ends))


def compute_costs(stamps: Sequence[Stamp]) -> list[Cost]:
    """Return the cost of each fault, in their order."""
    usual_step_s = compute_usual_step_s(stamps)
    costs = []
    for fault in select(stamps, "fault"):
        afterwards = [stamp for stamp in stamps if stamp.earlier_faults == fault.earlier_faults + 1]
        restored = select(afterwards, "restored")[-1]
        ends = select(afterwards, "step")
        first_step_at = max(end.at for end in ends if end.value == restored.value + 1)
        new_step_at = max(end.at for end in ends if end.value == fault.value)
        cost = Cost(
            lost_s=new_step_at - usual_step_s - fault.at,
            restart_s=first_step_at - fault.at,
            redone_steps=fault.value - 1 - restored.value,
        )
        costs.append(cost)
    return costs


# -- the runs -----------------------------------------------------------------------------------


def make_argv(side: str, cwd: Path, options: Sequence[str]) -> list[str]:
    launcher = ["torch.distributed.run"]
    if side == "runtime":
        launcher = ["runtime.launch", f"--log-dir={cwd / 'logs'}"]
    return [sys.executable, "-m", *launcher, "--max-restarts=3", *options, "train.py"]


@contextlib.contextmanager
def start_on_one_host(
    side: str, cwd: Path, *, ends_hangs: bool
) -> Iterator[subprocess.Popen[bytes]]:
    options = ["--standalone", "--local-addr=127.0.0.1"]
    if side == "runtime":
        options = [f"--hang-timeout={HANG_LIMIT_S}", "--on-hang=restart"] if ends_hangs else []
    loopback = {"GLOO_SOCKET_IFNAME": "lo", "NCCL_SOCKET_IFNAME": "lo"}
    env = common.make_environment(**ENV, **gpus.provide_gpus(2), **loopback)
    argv = make_argv(side, cwd, ["--nproc-per-node=2", *options])
    with common.start_process_tree(argv, cwd=cwd, env=env) as launcher:
        yield launcher


def train_on_one_host(training: Training, side: str, faults: Mapping[int, str]) -> list[Stamp]:
    with common.make_workdir() as cwd:
        training.prepare(cwd, side, faults)
        with start_on_one_host(side, cwd, ends_hangs=True) as launcher:
            common.wait_for_exit(launcher, cwd, RUN_LIMIT_S)
        return read_stamps(cwd)


def measure_undisturbed(training: Training, side: str) -> dict[str, float]:
    """Train without faults, and keep the weights for the other runs to be compared with."""
    stamps = train_on_one_host(training, side, {})
    training.undisturbed_weights = select(stamps, "weights")[-1].value
    step_s = compute_usual_step_s(stamps)
    saving_s = statistics.mean(stamp.value for stamp in select(stamps, "saved"))
    return {SAVE_SHARE: 100 * saving_s / step_s}


def measure_crashes(training: Training, side: str) -> dict[str, float]:
    faults = dict(zip(training.fault_steps, ("kill", "exception", "hang"), strict=True))
    stamps = train_on_one_host(training, side, faults)
    training.check_weights(stamps)
    kill, exception, hang = compute_costs(stamps)
    return {
        KILL: kill.lost_s,
        KILL_RESTART: kill.restart_s,
        EXCEPTION: exception.lost_s,
        HANG: hang.lost_s - HANG_LIMIT_S,
        REDONE: max(cost.redone_steps for cost in (kill, exception, hang)),
    }


def measure_large_state(training: Training, side: str) -> dict[str, float]:
    """Kill a rank whose state is large, and whose storage is slow."""
    fault_step = training.written_steps[0] + 3

    def has_restarted() -> bool:
        time.sleep(0.1)  # Leave the processor to the ranks.
        ends = select(read_stamps(cwd), "step")
        return len({end.rank for end in ends if end.earlier_faults}) == 2

    with (
        common.make_workdir() as cwd,
        mount_folder("rclone", cwd / "store", cwd / "ckpt", 0, SLOW_BYTES_PER_S),
    ):
        training.prepare(cwd, side, {fault_step: "kill"}, timing.scale_count(BALLAST_BYTES))
        with start_on_one_host(side, cwd, ends_hangs=False) as launcher:
            common.wait_for((cwd / f"fault.{fault_step}").exists, launcher, cwd, RUN_LIMIT_S)
            common.wait_for(has_restarted, launcher, cwd, RUN_LIMIT_S)
        stamps = read_stamps(cwd)
    (fault,) = select(stamps, "fault")
    ends = [end for end in select(stamps, "step") if end.earlier_faults]
    first_step_at = max(end.at for end in ends if end.value == ends[0].value)
    return {KILL_RESTART: first_step_at - fault.at}


def measure_power_loss(training: Training, side: str) -> dict[str, float]:
    """Train on host1 and host2, take the power of host2, and let host3 take its place."""
    if os.geteuid() != 0:
        raise PermissionError("only root can build the test hosts")
    env = ENV | gpus.provide_gpus(1)
    options = ["--nnodes=2", "--rdzv-backend=c10d", "--rdzv-endpoint=host1:29400", "--rdzv-id=job"]
    if side == "runtime":
        options = ["--hosts=host1,host2,host3", "--spares=1"]
        for name in env:
            options += ["-x", name]
    fault_step = training.fault_steps[1]
    launchers: list[subprocess.Popen[bytes]] = []

    with (
        common.make_workdir() as cwd,
        open(cwd / "output", "ab") as output,
        make_testbed(cwd, 3) as hosts,
    ):

        def launch_on(host: str) -> None:
            streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
            argv = make_argv(side, cwd, options)
            launchers.append(hosts.popen(host, *argv, cwd=cwd, env=env, **streams))

        training.prepare(cwd, side, {fault_step: "power"})
        launch_on("host1")
        if side == "torchrun":
            launch_on("host2")
            # The third node must come after the others have met, or it might get a rank.
            common.wait_for(lambda: any(cwd.glob("stamps.*")), launchers[0], cwd, RUN_LIMIT_S)
            launch_on("host3")
        common.wait_for((cwd / f"fault.{fault_step}").exists, launchers[0], cwd, RUN_LIMIT_S)
        hosts.kill("host2")
        common.wait_for_exit(launchers[0], cwd, RUN_LIMIT_S)
        stamps = read_stamps(cwd)
    for launcher in launchers:
        launcher.wait()  # They have ended with their hosts.

    training.check_weights(stamps)
    (power_loss,) = compute_costs(stamps)
    return {POWER: power_loss.lost_s}


def train_without_faults(training: Training) -> common.Figures:
    undisturbed = Side("runtime", functools.partial(measure_undisturbed, training, "runtime"))
    figures = common.take_turns(f"no faults, on {training.device}", [undisturbed], 1)
    if figures.errors:
        raise RuntimeError("the run without faults has failed, so no other can be checked")
    return figures


def measure_rows(turns: int = 3) -> list[Row]:
    def compare(
        title: str, measure: Callable[[Training, str], common.Metrics], training: Training
    ) -> common.Figures:
        names = ("runtime", "torchrun")
        sides = [Side(name, functools.partial(measure, training, name)) for name in names]
        return common.take_turns(title, sides, turns)

    training = Training(gpus.choose_device())
    no_faults = train_without_faults(training)
    crashes = compare("crashes", measure_crashes, training)
    large = compare("a large state", measure_large_state, training)
    if training.device != "cpu":
        # Test hosts train on the CPU, which ends with other weights than a GPU.
        training = Training("cpu")
        train_without_faults(training)
    power = compare("a power loss", measure_power_loss, training)

    peers = ["torchrun"]
    return [
        Row("time lost to a `kill -9`", crashes, KILL, "s", peers),
        Row("from that kill to the first finished step", crashes, KILL_RESTART, "s", peers),
        Row("the same with 2 GiB on each rank, at 100 MB/s", large, KILL_RESTART, "s", peers),
        Row("time lost to an exception", crashes, EXCEPTION, "s", peers),
        Row("time lost to a hang, beyond its limit", crashes, HANG, "s", peers),
        Row("most steps recomputed after these", crashes, REDONE, "", peers, has_ratio=False),
        Row("time lost to a host's power loss, with a spare", power, POWER, "s", peers),
        Row("share of a step that its in-memory checkpoint takes", no_faults, SAVE_SHARE, "%"),
    ]
