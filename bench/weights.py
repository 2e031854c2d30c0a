"""Measure how fast 256 MiB of weights get from trainers to a replica.

`gloo` compares one sender and one receiver on two test hosts with bare gloo. `reshard` moves the
weights from two FSDP2 ranks to two tensor-parallel ranks of another test host, and compares that
with `full_tensor()` and `dist.broadcast`. Both need root. `same` does both kinds of transfer within
one host. `lora` sends the adapter of a model of peft to another test host, alone and merged.
`slices` updates four tensor-parallel ranks of another test host through the plug-in for vLLM, with
and without `sharded`. These two need root too, and always run on the CPU.

Where there are GPUs, the other parts put the weights on them, and each title names them. Then
`gloo` compares with bare NCCL, two agents of this machine pose as the hosts, so no root is needed.
A comparison stays on the CPU if it has too few GPUs: `gloo` needs two, and the others one for each
trainer. With fewer GPUs than workers, the replica shares the trainers'. One group of NCCL cannot
have two ranks on a GPU, so there `reshard` and `same` compare with our own `RoleGroup.broadcast`.

`ipc` needs a GPU, which a trainer and an engine share. It moves 8 GiB, and compares with CUDA IPC
as verl uses it, and with the time that PCIe needs to carry the bytes to the host and back.
`copies` needs a GPU too. It times an `Offloader`, `merge_lora`, many small tensors, a rank's
columns and the fetch for SGLang, each beside a baseline.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from bench import common, timing
from bench.common import Figures, Side
from bench.gpus import list_gpus
from bench.results import Row
from bench.timing import LATER_SYNC, WHOLE_STEP
from tests.support.hosts import Hosts, make_testbed

OURS = "WeightSender"
GLOO = "bare gloo"
NCCL = "bare NCCL"
COLLECTIVE = "`dist.broadcast`"
BROADCAST = "runtime, by `RoleGroup.broadcast`"
IPC = "CUDA IPC, as in verl"
PCIE = "PCIe's limit, there and back"
ADAPTER_ONLY = "adapter_only"
MERGE_LORA = "merge_lora"
SLICED = "sliced"
WHOLE = "whole"
_LIMIT_S = 300
_MODULE_BY_WAY = {
    ADAPTER_ONLY: "bench.weights_lora_job",
    MERGE_LORA: "bench.weights_lora_job",
    SLICED: "bench.weights_slices_job",
    WHOLE: "bench.weights_slices_job",
}

_JOB_FILE = """
config = {{ way = "{way}" }}
device_type = "{device_type}"

[roles.trainer]
entry = "{module}:Trainer"
kind = "elastic"
total = {trainers}
env = {{ CUDA_VISIBLE_DEVICES = "{trainer_mask}" }}

[roles.replica]
entry = "{module}:Replica"
kind = "elastic"
total = {receivers}
env = {{ CUDA_VISIBLE_DEVICES = "{replica_mask}" }}
driver = false
"""

_BARE_NCCL_JOB_FILE = """
[roles.pair]
entry = "bench.weights_job:measure_bare_nccl"
kind = "elastic"
total = 2
resource = { accelerator = 1 }
"""

_SHARED_GPU_JOB_FILE = """
config = {{ way = "{way}" }}

[roles.trainer]
entry = "bench.weights_ipc_job:Trainer"
resource = {{ accelerator = 0.5 }}

[roles.engine]
entry = "bench.weights_ipc_job:Engine"
resource = {{ accelerator = 0.5 }}
driver = false
"""

_COPIES_JOB_FILE = """
[roles.trainer]
entry = "bench.weights_copies_job:measure"
resource = { accelerator = 1 }
"""


def format_job(way: str, trainers: int, receivers: int, gpus: Sequence[str] = ()) -> str:
    """Return the job file. The trainers get the first of `gpus`, and the receivers the last."""
    return _JOB_FILE.format(
        module=_MODULE_BY_WAY.get(way, "bench.weights_job"),
        way=way,
        device_type="GPU" if gpus else "CPU",
        trainers=trainers,
        receivers=receivers,
        trainer_mask=",".join(gpus[:trainers]),
        replica_mask=",".join(gpus[-receivers:]),
    )


def choose_gpus(ranks: int, least: int) -> list[str]:
    """Return up to one GPU for each trainer and receiver, or none if there are not `least`."""
    gpus = list_gpus()
    return gpus[: 2 * ranks] if len(gpus) >= least else []


def choose_ways(gpus: Sequence[str]) -> dict[str, str]:
    """Return weight sync and the broadcast that it is compared with, by their names in a table."""
    baseline = {BROADCAST: "broadcast"} if gpus else {COLLECTIVE: "collective"}
    return {OURS: "sender"} | baseline


def take_turns_on(gpus: Sequence[str], title: str, sides: list[Side], turns: int) -> Figures:
    """Run a comparison under a title that names its devices."""
    devices = f"GPU {' and '.join(gpus)}" if gpus else "the CPU"
    return common.take_turns(f"{title}, on {devices}", sides, turns)


def run_on_test_hosts(hosts: Hosts, folder: Path, way: str, ranks: int) -> dict[str, float]:
    """Run one turn with the trainers on one test host, and `ranks` receivers on another."""
    trainers = 1 if way in (SLICED, WHOLE) else ranks
    (folder / "job.toml").write_text(format_job(way, trainers, ranks))
    host_lines = [f"host1 slots={trainers} role=trainer", f"host2 slots={ranks} role=replica"]
    (folder / "hosts.txt").write_text("\n".join(host_lines))
    options = ["--job", "job.toml", "-H", "hosts.txt", "--log-dir", "logs", "-x", "BENCH_SCALE"]
    hosts.python("host1", "-m", "runtime.launch", *options, cwd=folder, timeout=_LIMIT_S)
    return common.read_figures(folder)


def run_within_host(way: str, ranks: int, gpus: Sequence[str]) -> dict[str, float]:
    """Run one turn with `ranks` trainers and as many receivers on this machine."""
    job_file = format_job(way, ranks, ranks, gpus)
    return common.run_job(job_file, limit_s=_LIMIT_S)


def run_between_gpus(way: str, ranks: int, gpus: Sequence[str]) -> dict[str, float]:
    """Run one turn on GPUs, with two agents that pose as hosts, so that no memory is shared."""
    if way == "nccl":
        return common.run_job(_BARE_NCCL_JOB_FILE, limit_s=_LIMIT_S)
    job_file = format_job(way, ranks, ranks, gpus)
    return common.run_job(job_file, limit_s=_LIMIT_S, hosts=f"a:{ranks}:trainer,b:{ranks}:replica")


def run_on_shared_gpu(way: str) -> dict[str, float]:
    """Run one turn with a trainer and an engine on one GPU."""
    return common.run_job(_SHARED_GPU_JOB_FILE.format(way=way), limit_s=_LIMIT_S)


def compare_between_hosts(
    title: str, ways: Mapping[str, str], ranks: int, turns: int, gpus: Sequence[str]
) -> list[Figures]:
    """Compare `ways`, by the names of their sides, on two test hosts or else on `gpus`."""
    if gpus:
        run = functools.partial(run_between_gpus, ranks=ranks, gpus=gpus)
        sides = [Side(name, functools.partial(run, way)) for name, way in ways.items()]
        return [take_turns_on(gpus, title, sides, turns)]
    with common.make_workdir() as folder, make_testbed(folder, count=2) as hosts:
        run = functools.partial(run_on_test_hosts, hosts, folder, ranks=ranks)
        sides = [Side(name, functools.partial(run, way)) for name, way in ways.items()]
        return [take_turns_on([], title, sides, turns)]


def compare_with_gloo(turns: int) -> list[Figures]:
    """Compare a transfer between equal layouts with bare gloo, or on GPUs with bare NCCL."""
    gpus = choose_gpus(ranks=1, least=2)
    peer = {NCCL: "nccl"} if gpus else {GLOO: "gloo"}
    return compare_between_hosts("one to one, two hosts", {OURS: "sender"} | peer, 1, turns, gpus)


def compare_resharding(turns: int) -> list[Figures]:
    """Compare FSDP2 to tensor parallelism with gathering and broadcasting."""
    gpus = choose_gpus(ranks=2, least=2)
    return compare_between_hosts("FSDP2 to TP, two hosts", choose_ways(gpus), 2, turns, gpus)


def compare_lora(turns: int) -> list[Figures]:
    """Compare sending an adapter alone with sending the model into which it is merged."""
    ways = {ADAPTER_ONLY: ADAPTER_ONLY, MERGE_LORA: MERGE_LORA}
    return compare_between_hosts("a LoRA adapter, two hosts", ways, 1, turns, gpus=[])


def compare_slices(turns: int) -> list[Figures]:
    """Compare an engine whose ranks fetch their slices with one whose ranks fetch the model."""
    ways = {SLICED: SLICED, WHOLE: WHOLE}
    return compare_between_hosts("slices at TP=4, two hosts", ways, 4, turns, gpus=[])


def compare_within_host(title: str, ranks: int, turns: int) -> Figures:
    """Compare a transfer within one host with broadcasting and loading."""
    gpus = choose_gpus(ranks, least=ranks)
    sides = [
        Side(name, functools.partial(run_within_host, way, ranks, gpus))
        for name, way in choose_ways(gpus).items()
    ]
    return take_turns_on(gpus, title, sides, turns)


def compare_layouts_within_host(turns: int) -> list[Figures]:
    return [
        compare_within_host("one to one, one host", 1, turns),
        compare_within_host("FSDP2 to TP, one host", 2, turns),
    ]


def compare_with_ipc(turns: int) -> list[Figures]:
    """Compare a transfer within one GPU with CUDA IPC and PCIe's limit, if there is a GPU."""
    if not list_gpus():
        print("  ipc is left out, since it needs a GPU", file=sys.stderr)
        return []
    ways = {OURS: "sender", IPC: "ipc", PCIE: "pcie"}
    sides = [Side(name, functools.partial(run_on_shared_gpu, way)) for name, way in ways.items()]
    title = f"{8 * timing.get_scale():g} GiB to an engine on the trainer's GPU"
    return [common.take_turns(title, sides, turns)]


def compare_copies(turns: int) -> list[Figures]:
    """Compare the other copies between a GPU and its host with baselines, if there is a GPU."""
    if not list_gpus():
        print("  copies is left out, since it needs a GPU", file=sys.stderr)
        return []
    title = "copies between a GPU and its host"
    return [common.repeat_job_of_all_sides(title, _COPIES_JOB_FILE, turns)]


def measure_rows(turns: int = 3) -> list[Row]:
    comparisons = compare_resharding(turns)
    comparisons.append(compare_within_host("one to one, one host", 1, turns))
    rows = []
    for figures in comparisons:
        baselines = [name for name in figures.turns if name != OURS]
        rows.append(Row(figures.title, figures, WHOLE_STEP, "GB/s", baselines, ours=OURS))
    for figures in compare_with_ipc(turns):
        rows.append(Row(figures.title, figures, LATER_SYNC, "s", [IPC, PCIE], ours=OURS))
    return rows


PARTS = {
    "gloo": compare_with_gloo,
    "reshard": compare_resharding,
    "same": compare_layouts_within_host,
    "ipc": compare_with_ipc,
    "copies": compare_copies,
    "lora": compare_lora,
    "slices": compare_slices,
}


def main() -> int:
    """Run the chosen parts, and return the exit code."""
    options = common.parse_options(__doc__ or "", turns=5, quick=2, parts=list(PARTS))
    figures = []
    for part in options.parts:
        figures += PARTS[part](options.turns)
    return common.report(figures)


if __name__ == "__main__":
    sys.exit(main())
