"""Time saving and restoring a state, beside `torch.distributed.checkpoint`.

    python -m bench.checkpoint [--mib 1024] [--tensors 128] [--turns 5] [--device DEVICE]
                               [--dir FOLDER] [--only MEASUREMENT ...]

One worker of a job runs both sides of each measurement in turn, and the side that begins changes.
Both sides have saved twice and restored once before. They sync their files, and neither deletes any
while timed. The state is on the first GPU if there is one, and else on the CPU.

torch's side has its asynchronous stager, which copies the state on a thread and a stream of its
own. A trainer may compute its gradients meanwhile, and must wait only before its optimizer's step.
`overlapped_wait` shows what is left of the wait then. A sleep stands for that computation.

The first save is timed in a new program for each turn, ours under our launcher and torch's under
torchrun. That matters, since our launcher lets `malloc` use huge pages, and torchrun does not.
"""

from __future__ import annotations

import argparse
import functools
import itertools
import json
import mmap
import os
import shutil
import statistics
import sys
import tempfile
import time
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any

from bench import common
from bench.gpus import choose_device, wait_for_gpu, wait_for_stream

MEASUREMENTS = {
    "first_wait": "wait for the first save, s (async_save)",
    "later_wait": "wait for a later save, s (async_save)",
    "overlapped_wait": "the same beside 0.2 s of forward and backward",
    "durable": "save until it is durable, s (dcp.save)",
    "restore": "restore from the page cache, s (dcp.load)",
    "restore_cold": "restore from the disk, s (dcp.load)",
    "loop_speed": "loop's speed during a save (async_save)",
}
"""By the name of the method that both sides have: what it gives, and what torch's side uses."""

FIRST_SAVE_LIMIT_S = 300
FORWARD_AND_BACKWARD_S = 0.2


class Side:
    """One way to save and restore `state` below `folder`."""

    def __init__(self, state: dict[str, Any], folder: Path) -> None:
        self.state = state
        self.folder = folder
        self._steps = itertools.count()

    def start_save(self, *, reuse_memory: bool) -> Any:
        """Begin a save, and return a future of the durable save."""
        raise NotImplementedError

    def wait_for_staging(self) -> None:
        """Return when the state may be changed. By default, `start_save` has waited for that."""

    def save(self) -> None:
        """Return when the state is durable."""
        raise NotImplementedError

    def load(self) -> None:
        """Fill the state's tensors in place."""
        raise NotImplementedError

    def warm_up(self) -> None:
        """Let the side allocate and pin the memory that it keeps. Ours has two buffers."""
        self.later_wait()
        self.later_wait()
        self.load()

    def first_wait(self) -> float:
        return self._time_wait(reuse_memory=False)

    def later_wait(self) -> float:
        return self._time_wait(reuse_memory=True)

    def overlapped_wait(self) -> float:
        return self._time_wait(reuse_memory=True, compute_s=FORWARD_AND_BACKWARD_S)

    def durable(self) -> float:
        self._prepare()
        return time_call(self.save)

    def restore(self) -> float:
        return self._time_load(from_disk=False)

    def restore_cold(self) -> float:
        return self._time_load(from_disk=True)

    def loop_speed(self) -> float:
        """Return the speed of a Python loop during a save, as a share of its speed without."""
        self._prepare()
        before = measure_idle_rate()
        written = self.start_save(reuse_memory=False)
        self.wait_for_staging()
        during = measure_loop_rate(written.done)
        written.result()
        return during / statistics.mean([before, measure_idle_rate()])

    def _time_wait(self, *, reuse_memory: bool, compute_s: float = 0) -> float:
        """Return what a save costs a trainer that changes its state `compute_s` afterwards."""
        self._prepare()
        wait_for_gpu()
        begun = time.perf_counter()
        written = self.start_save(reuse_memory=reuse_memory)
        # A copy that is only queued would hold up the trainer's next step.
        wait_for_stream()
        if compute_s:
            time.sleep(compute_s)
        self.wait_for_staging()
        wait_for_gpu()
        waited = time.perf_counter() - begun - compute_s
        written.result()
        return waited

    def _time_load(self, *, from_disk: bool) -> float:
        """Save, clear the state, time its restore, and check the restored values."""
        self._prepare()
        self.save()
        sums = [tensor.sum().item() for tensor in self.state.values()]
        for tensor in self.state.values():
            tensor.zero_()
        if from_disk:
            drop_from_page_cache(self.folder)
        took = time_call(self.load)
        if sums != [tensor.sum().item() for tensor in self.state.values()]:
            raise AssertionError("the restored state differs from the saved one")
        return took

    def _prepare(self) -> None:
        """Remove earlier saves, and warm the memory that the next one will take.

        A virtual machine gets its pages at first use, and may give free ones back to its host.
        Whoever met those would pay several times the price of the copy.
        """
        shutil.rmtree(self.folder, ignore_errors=True)
        size = 2 * sum(tensor.nbytes for tensor in self.state.values())
        mmap.mmap(-1, size, mmap.MAP_PRIVATE | mmap.MAP_POPULATE).close()


class Ours(Side):
    """The side that uses `CheckpointManager`."""

    def __init__(self, state: dict[str, Any], folder: Path) -> None:
        from runtime import CheckpointManager

        super().__init__(state, folder)
        self._kept = CheckpointManager(folder / "kept", keep_last_n=None)

    def start_save(self, *, reuse_memory: bool) -> Any:
        from runtime import CheckpointManager

        step = next(self._steps)
        if reuse_memory:
            return self._kept.save(self.state, step).committed
        # Managers of one path share their memory, so a first save needs a new path.
        return CheckpointManager(self.folder / str(step)).save(self.state, step).committed

    def save(self) -> None:
        self.start_save(reuse_memory=True).result()

    def load(self) -> None:
        self._kept.restore(self.state)


class Torch(Side):
    """The side that uses `torch.distributed.checkpoint`."""

    def __init__(self, state: dict[str, Any], folder: Path) -> None:
        import torch.distributed.checkpoint as dcp

        super().__init__(state, folder)
        self._dcp = dcp
        self._kept_stager = self._create_stager()
        self._staged: Any = None

    def start_save(self, *, reuse_memory: bool) -> Any:
        stager = self._kept_stager if reuse_memory else self._create_stager()
        response = self._dcp.async_save(
            self.state, checkpoint_id=self.folder, no_dist=True, async_stager=stager
        )
        self._staged = response.staging_completion
        return response.upload_completion

    def wait_for_staging(self) -> None:
        self._staged.result()

    def save(self) -> None:
        self._dcp.save(self.state, checkpoint_id=self.folder, no_dist=True)

    def load(self) -> None:
        self._dcp.load(self.state, checkpoint_id=self.folder, no_dist=True)

    def _create_stager(self) -> Any:
        """Return an asynchronous stager that keeps its memory. On a GPU it has all its defaults."""
        from torch.distributed.checkpoint.staging import DefaultStager, StagingOptions

        is_on_gpu = any(tensor.is_cuda for tensor in self.state.values())
        options = StagingOptions(
            use_pinned_memory=is_on_gpu,
            use_shared_memory=is_on_gpu,
            use_async_staging=True,
            use_non_blocking_copy=is_on_gpu,
        )
        stager = DefaultStager(options)
        # Keep the inner stager open, as torch 2.13 does. torch 2.11 closes it after each save,
        # which frees its memory and empties its table of types, so that the second save raises.
        stager._state_dict_stager.close = lambda: None
        return stager


def time_call(call: Callable[[], object]) -> float:
    wait_for_gpu()
    begun = time.perf_counter()
    call()
    wait_for_gpu()
    return time.perf_counter() - begun


def time_pinned_copy(state: dict[str, Any]) -> float:
    """Return the seconds in which PCIe carries a state from its GPU to pinned memory."""
    import torch

    pinned = torch.empty_like(state["layer0"], device="cpu", pin_memory=True)

    def copy() -> None:
        for tensor in state.values():
            pinned.copy_(tensor, non_blocking=True)

    return min(time_call(copy) for _ in range(3))


def measure_loop_rate(done: Callable[[], bool]) -> float:
    """Return the rounds per second of a Python loop that runs until `done`."""
    rounds = 0
    begun = time.perf_counter()
    while not rounds or not done():
        for _ in range(100_000):
            rounds += 1
    return rounds / (time.perf_counter() - begun)


def measure_idle_rate() -> float:
    until = time.perf_counter() + 0.5
    return measure_loop_rate(lambda: time.perf_counter() > until)


def drop_from_page_cache(folder: Path) -> None:
    for path in filter(Path.is_file, folder.rglob("*")):
        with path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def launch_first_save(side: str, options: argparse.Namespace) -> float:
    """Return the wait at the first save of a new program, under the launcher of its side."""
    launcher = ["runtime.launch", "-q"]
    if side == "torch":
        launcher = ["torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
    program = ["-m", "bench.checkpoint", f"--first-save-of={side}"]
    program += [f"--mib={options.mib}", f"--tensors={options.tensors}"]
    if options.device:
        program.append(f"--device={options.device}")
    if options.dir:
        program.append(f"--dir={os.path.abspath(options.dir)}")

    argv = [sys.executable, "-m", *launcher, *program]
    with common.make_workdir() as cwd, common.start_process_tree(argv, cwd=cwd) as process:
        common.wait_for_exit(process, cwd, FIRST_SAVE_LIMIT_S)
        return float(common.read_figures(cwd))


def compare(
    name: str, ours: Callable[[], float], theirs: Callable[[], float], turns: int
) -> tuple[list[float], list[float]]:
    """Print both medians and the turns' ratios, and return the figures of both sides."""
    figures: dict[Callable[[], float], list[float]] = {ours: [], theirs: []}
    for turn in range(turns):
        order = (theirs, ours) if turn % 2 else (ours, theirs)
        for side in order:
            figures[side].append(side())
    ratios = [own / other for own, other in zip(figures[ours], figures[theirs], strict=True)]
    medians = [statistics.median(column) for column in (figures[ours], figures[theirs], ratios)]
    columns = "".join(f"{median:9.4f}" for median in medians)
    print(f"{MEASUREMENTS[name]:<46}{columns}  {min(ratios):.2f} to {max(ratios):.2f}", flush=True)
    return figures[ours], figures[theirs]


def measure(options: argparse.Namespace, folder: Path) -> None:
    """Build a random state, and run the chosen measurements on it in this process."""
    import torch

    warnings.filterwarnings("ignore", "torch.distributed is disabled")
    torch.set_num_threads(1)
    device = torch.device(options.device or choose_device())
    if device.type == "cuda":
        # `wait_for_gpu` waits for the current one.
        device = torch.device("cuda", device.index or 0)
        torch.cuda.set_device(device)
    floats = (options.mib << 20) // 4 // options.tensors
    state = {f"layer{n}": torch.rand(floats, device=device) for n in range(options.tensors)}
    if options.first_save_of:
        side_class = Ours if options.first_save_of == "ours" else Torch
        waited = side_class(state, folder / "first").first_wait()
        Path("figures.json").write_text(json.dumps(waited))
        return

    ours = Ours(state, folder / "ours")
    theirs = Torch(state, folder / "torch")
    ours.warm_up()
    theirs.warm_up()
    print_heading(f"{options.mib} MiB on {device}")
    if device.type == "cuda":
        title = "PCIe's limit for a copy of the state, s"
        print(f"{title:<46}{time_pinned_copy(state):9.4f}", flush=True)
    figures: dict[str, dict[str, list[float]]] = {"ours": {}, "torch": {}}
    for name in options.only:
        if name != "first_wait":
            both = compare(name, getattr(ours, name), getattr(theirs, name), options.turns)
            figures["ours"][name], figures["torch"][name] = both
    if options.figures:
        options.figures.write_text(json.dumps(figures))


def print_heading(heading: str) -> None:
    print(f"{heading:<46}{'ours':>9}{'torch':>9}{'ratio':>9}", flush=True)


def main() -> None:
    """Measure the first save in programs of its own, and the rest as a worker of a job."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--mib", type=int, default=1024)
    parser.add_argument("--tensors", type=int, default=128)
    parser.add_argument("--turns", type=int, default=5)
    parser.add_argument("--device", help="default: cuda if there is a GPU, else cpu")
    parser.add_argument("--dir")
    parser.add_argument("--only", nargs="+", choices=MEASUREMENTS, default=list(MEASUREMENTS))
    parser.add_argument("--first-save-of", choices=["ours", "torch"], help=argparse.SUPPRESS)
    parser.add_argument("--figures", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.first_save_of or "RUNTIME_ROLE" in os.environ:
        with tempfile.TemporaryDirectory(dir=options.dir) as folder:
            measure(options, Path(folder))
        return

    if "first_wait" in options.only:
        print_heading("each under its own launcher")
        ours = functools.partial(launch_first_save, "ours", options)
        theirs = functools.partial(launch_first_save, "torch", options)
        compare("first_wait", ours, theirs, options.turns)
    if options.only != ["first_wait"]:
        launch = [sys.executable, "-m", "runtime.launch", "-q", "-m", "bench.checkpoint"]
        os.execv(sys.executable, [*launch, *sys.argv[1:]])


if __name__ == "__main__":
    main()
