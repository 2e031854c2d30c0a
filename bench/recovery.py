"""Measure the time that a training loses to a failure, beside torchrun with DCP's `async_save`.

Two ranks train a small Llama of transformers (`recovery_job.py`). Both sides write a checkpoint
every 20 steps, and ours also holds each step in memory. Each fault comes half way between two
checkpoints. The time *lost* runs from the fault to the end of the first new step, less one usual
step. Every run must end with the weights of an undisturbed one.

    crashes  on one host, rank 1 is killed, then raises, and then hangs
    power    on test hosts, the host of rank 1 loses its power, and a third one waits (needs root)

Neither side ends a hang by default, so both get a limit of 10 s. torchrun gets
TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1: without that, the new ranks of torch 2.13 wait in the old
store for ever.
"""

from __future__ import annotations

import functools
import itertools
import json
import os
import shutil
import statistics
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from bench import common
from bench.common import Goal, Side
from tests.support.hosts import make_testbed

STEPS_BETWEEN_CHECKPOINTS = 20
HANG_LIMIT_S = 10
RUN_LIMIT_S = 400
ENV = {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1", "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"}

KILL = "kill: lost, s"
KILL_RESTART = "kill: lost without redone steps, s"
EXCEPTION = "exception: lost, s"
CRASH = "mean of both: lost, s"
CRASH_RESTART = "mean of both: lost without redone steps, s"
HANG = "hang: lost beyond its limit, s"
POWER = "power loss: lost, s"
POWER_RESTART = "power loss: lost without redone steps, s"
REDONE = "most steps redone"
SAME_WEIGHTS = "final weights as without faults (1: yes)"
SAVE_SHARE = "share of a step in `save`, %"

CRASH_GOALS = [
    Goal(KILL, "runtime", "torchrun"),
    Goal(KILL_RESTART, "runtime", "torchrun"),
    Goal(EXCEPTION, "runtime", "torchrun"),
    Goal(CRASH, "runtime", "torchrun", 0.15),
    Goal(CRASH_RESTART, "runtime", "torchrun", 0.2),
    Goal(HANG, "runtime", "torchrun", 0.35),
    Goal(REDONE, "runtime", absolute=1),
]
POWER_GOALS = [Goal(POWER, "runtime", "torchrun", 0.6), Goal(POWER_RESTART, "runtime", "torchrun")]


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
    """The part of that time until all ranks have restored their state."""
    redone_steps: int


class Training:
    """The schedule of all runs, and the weights with which they must end."""

    def __init__(self, interval: int) -> None:
        # The first checkpoint comes early, since the steps before it would only cost time.
        self.written_steps = [2, 2 + interval, 2 + 2 * interval]
        self.fault_steps = [step + interval // 2 + 1 for step in self.written_steps]
        self.undisturbed_weights = ""

    def prepare(self, cwd: Path, side: str, faults: Mapping[int, str]) -> None:
        """Put the script and its plan into a folder. `faults` has the kind of each by its step."""
        shutil.copy(common.ROOT / "bench" / "recovery_job.py", cwd / "train.py")
        plan = {
            "side": side,
            "steps": self.fault_steps[-1] + 2,
            "written_steps": self.written_steps,
            "faults": faults,
            "hang_limit_s": HANG_LIMIT_S,
        }
        (cwd / "plan.json").write_text(json.dumps(plan))

    def has_right_weights(self, stamps: Sequence[Stamp]) -> bool:
        return select(stamps, "weights")[-1].value == self.undisturbed_weights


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
        new_step_at = max(end.at for end in select(afterwards, "step") if end.value == fault.value)
        cost = Cost(
            lost_s=new_step_at - usual_step_s - fault.at,
            restart_s=restored.at - fault.at,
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


def train_on_one_host(training: Training, side: str, faults: Mapping[int, str]) -> list[Stamp]:
    options = ["--standalone", "--local-addr=127.0.0.1"]
    if side == "runtime":
        options = [f"--hang-timeout={HANG_LIMIT_S}", "--on-hang=restart"]
    env = common.make_environment(**ENV, GLOO_SOCKET_IFNAME="lo")
    with common.make_workdir() as cwd:
        training.prepare(cwd, side, faults)
        argv = make_argv(side, cwd, ["--nproc-per-node=2", *options])
        with common.start_process_tree(argv, cwd=cwd, env=env) as launcher:
            common.wait_for_exit(launcher, cwd, RUN_LIMIT_S)
        return read_stamps(cwd)


def measure_undisturbed(training: Training, side: str) -> dict[str, float]:
    """Train without faults, and keep the weights for the other runs to be compared with."""
    stamps = train_on_one_host(training, side, {})
    training.undisturbed_weights = select(stamps, "weights")[-1].value
    step_s = compute_usual_step_s(stamps)
    saving_s = statistics.mean(stamp.value for stamp in select(stamps, "saved"))
    return {"a step, s": step_s, SAVE_SHARE: 100 * saving_s / step_s}


def measure_crashes(training: Training, side: str) -> dict[str, float]:
    faults = dict(zip(training.fault_steps, ("kill", "exception", "hang"), strict=True))
    stamps = train_on_one_host(training, side, faults)
    kill, exception, hang = compute_costs(stamps)
    return {
        KILL: kill.lost_s,
        KILL_RESTART: kill.restart_s,
        EXCEPTION: exception.lost_s,
        CRASH: (kill.lost_s + exception.lost_s) / 2,
        CRASH_RESTART: (kill.restart_s + exception.restart_s) / 2,
        HANG: hang.lost_s - HANG_LIMIT_S,
        REDONE: max(cost.redone_steps for cost in (kill, exception, hang)),
        SAME_WEIGHTS: float(training.has_right_weights(stamps)),
    }


def measure_power_loss(training: Training, side: str) -> dict[str, float]:
    """Train on host1 and host2, take the power of host2, and let host3 take its place."""
    options = ["--nnodes=2", "--rdzv-backend=c10d", "--rdzv-endpoint=host1:29400", "--rdzv-id=job"]
    if side == "runtime":
        options = ["--hosts=host1,host2,host3", "--spares=1"]
        for name in ENV:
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
            launchers.append(hosts.popen(host, *argv, cwd=cwd, env=ENV, **streams))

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

    (power_loss,) = compute_costs(stamps)
    return {
        POWER: power_loss.lost_s,
        POWER_RESTART: power_loss.restart_s,
        REDONE: power_loss.redone_steps,
        SAME_WEIGHTS: float(training.has_right_weights(stamps)),
    }


def main() -> int:
    options = common.parse_options(__doc__ or "", turns=3, quick=1, parts=("crashes", "power"))
    names = ["torchrun"] if options.without_ours else ["runtime", "torchrun"]
    training = Training(interval=max(4, round(STEPS_BETWEEN_CHECKPOINTS * options.scale)))

    def compare(
        title: str, measure: Callable[[Training, str], common.Metrics], goals: Sequence[Goal]
    ) -> common.Figures:
        sides = [Side(name, functools.partial(measure, training, name)) for name in names]
        goals = [*goals, Goal(SAME_WEIGHTS, "runtime", at_least=True, absolute=1)]
        figures = common.take_turns(f"recovery: {title}", sides, options.turns, goals)
        for name, metrics in figures.turns.items():
            if not all(metrics[SAME_WEIGHTS]):  # The median would hide one wrong turn.
                figures.errors.setdefault(name, []).append("a turn has ended with other weights")
        return figures

    undisturbed = Side(names[0], functools.partial(measure_undisturbed, training, names[0]))
    save_goal = Goal(SAVE_SHARE, "runtime", absolute=6)
    figures = [common.take_turns("recovery: no faults", [undisturbed], 1, [save_goal])]
    if not training.undisturbed_weights:
        return common.report(figures, as_json=options.json)

    if "crashes" in options.parts:
        figures.append(compare("a kill, an exception and a hang", measure_crashes, CRASH_GOALS))
    if "power" in options.parts:
        title = "a power loss, with a spare"
        if os.geteuid() == 0:
            figures.append(compare(title, measure_power_loss, POWER_GOALS))
        else:
            errors = {"power": ["only root can build the test hosts"]}
            figures.append(common.Figures(f"recovery: {title}", errors=errors))
    return common.report(figures, as_json=options.json)


if __name__ == "__main__":
    sys.exit(main())
