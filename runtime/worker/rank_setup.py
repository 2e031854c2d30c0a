"""Prepare a rank for its entry: select its GPU, check the node, and form its process group.

torchrun leaves all this to each script. Here it is done before a function or class of an elastic
role runs, unless the role says no. torch is imported only when one of the steps is asked for.

The worker itself finds out what it computes on, since the launcher's host may have other
devices, or none.
"""

from __future__ import annotations

import contextlib
import logging
import os
import threading
from collections.abc import Callable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Literal

from runtime.base import gpu
from runtime.base.concurrency.threads import run_with_timeout
from runtime.base.imports import get_imported
from runtime.errors import RendezvousError, RuntimeFault
from runtime.plan.devices import MASK_VARIABLE, VIRTUAL_LOCAL_RANK_VARIABLE
from runtime.worker import process_group
from runtime.worker.gpu_probe import is_driver_unusable, sees_gpus

if TYPE_CHECKING:
    from runtime.job import ActorInfo, JobSpec
    from runtime.plan.worker_spec import WorkerSpec

logger = logging.getLogger(__name__)

_NODE_CHECK_TIMEOUT_S = 60.0
_MATMUL_SIZE = 256
_ALL_REDUCE_SIZE = 1024


class TooFewGpusError(RendezvousError):
    """A host has more ranks of a role than GPUs for them. No restart helps."""


@contextlib.contextmanager
def prepare_rank(spec: WorkerSpec) -> Iterator[None]:
    """Prepare the rank as `spec` asks, and destroy its process group after the block.

    Raises `RendezvousError` when the ranks do not come together, and `RuntimeFault` when the node
    check fails.
    """
    if not (spec.init_process_group or spec.node_check):
        if spec.job.roles[spec.info.role].rank_based_gpu_selection:
            select_gpu(spec)
        yield
        return
    _set_up_gpu_and_group(spec)
    # Destroy the group only if the program has succeeded. When this rank fails, others may be
    # inside a collective, and waiting for them would hide the failure.
    try:
        yield
    except SystemExit as exit_request:
        if not exit_request.code:
            process_group.destroy()
        raise
    process_group.destroy()


def find_device_type(job: JobSpec) -> Literal["CPU", "GPU"]:
    """Return the type of device that this process computes on: the job's setting if it has one, and
    else the GPU if there is one.
    """
    if job.device_type is not None:
        return job.device_type
    return "GPU" if sees_gpus() and not is_driver_unusable() else "CPU"


def describe_rank(info: ActorInfo) -> str:
    """Name a rank and its host, for messages."""
    return f"{info.name} on {info.host}"


class HandlerGpu:
    """Puts each thread that runs a handler on the rank's GPU.

    A script sets its device itself, on its main thread. Its handlers get the GPU of `LOCAL_RANK`
    unless it is known to use another. That is decided at the first call after torch was imported,
    since the script may set variables for CUDA until then.
    """

    def __init__(self, spec: WorkerSpec) -> None:
        self._spec = spec
        role = spec.job.roles[spec.info.role]
        shares_mask = role.kind == "elastic" or role.rank_based_gpu_selection
        # Choosing a GPU starts CUDA, so do it only where it is needed: in a worker that sees the
        # same GPUs as its neighbours, and is not local rank 0. Any other worker's GPU is device 0,
        # on which every thread begins.
        self._must_choose_gpu = shares_mask and spec.info.local_rank > 0
        self._main_thread_id = threading.main_thread().ident

    def enter(self) -> None:
        """Prepare the calling thread for a handler."""
        if threading.get_ident() == self._main_thread_id:
            # The main thread stays on the device that the user's constructor has left it on.
            return
        if self._must_choose_gpu and get_imported("torch") is not None:
            if gpu.get_selected() is None:
                select_gpu(self._spec)
            self._must_choose_gpu = False
        gpu.apply_to_thread()


def _set_up_gpu_and_group(spec: WorkerSpec) -> None:
    """Select the GPU and form the process group, and check each if the node check is on."""
    rank_name = describe_rank(spec.info)
    device = select_gpu(spec)
    if device == "cpu" and spec.job.device_type == "GPU":
        logger.warning(
            '%s computes on the CPU: device_type = "GPU", but torch finds none', rank_name
        )
    if spec.node_check:
        multiply = partial(check_matmul, rank_name, device)
        _run_node_check(f"a matmul on {device}", rank_name, multiply, RuntimeFault)
    if not spec.init_process_group:
        return
    if device != "cpu":
        _refuse_shared_gpus(spec)
    process_group.create(rank_name, on_gpu=device != "cpu")
    if spec.node_check:
        reduce = partial(process_group.check_all_reduce, rank_name, device, _ALL_REDUCE_SIZE)
        what = f"the all-reduce of {spec.info.world_size} ranks"
        _run_node_check(what, rank_name, reduce, RendezvousError)


def select_gpu(spec: WorkerSpec) -> str:
    """Select the GPU of this rank if it has one, and return the name of its device."""
    import torch

    if spec.job.device_type == "CPU" or not torch.cuda.is_available():
        return "cpu"
    # Wrap around if there are fewer visible GPUs than ranks. Each rank may then have been given a
    # GPU of its own, which it sees as number 0.
    index = spec.info.local_rank % torch.cuda.device_count()
    gpu.select(index)
    return f"cuda:{index}"


def _refuse_shared_gpus(spec: WorkerSpec) -> None:
    """Raise `TooFewGpusError` where NCCL would only report "Duplicate GPU detected"."""
    import torch

    if os.environ.get(MASK_VARIABLE) != spec.env.get(MASK_VARIABLE):
        return  # The entry's module has chosen this rank's devices itself.
    ranks = spec.info.local_world_size
    gpus = torch.cuda.device_count()
    if VIRTUAL_LOCAL_RANK_VARIABLE in spec.job.roles[spec.info.role].env:
        # Count the host's GPUs, since with --virtual-local-rank each rank sees only its own. That
        # count is 0 if the GPUs are not NVIDIA's, and then nothing is refused.
        gpus = gpu.count_installed()
    if 0 < gpus < ranks:
        noun = "GPUs" if gpus > 1 else "GPU"
        raise TooFewGpusError(
            f"role {spec.info.role} has {ranks} ranks on {spec.info.host}, but only {gpus} "
            f"{noun} there, and NCCL needs a different GPU for each rank. Start "
            'fewer ranks on a host, or compute on the CPU with device_type = "CPU"'
        )


def _run_node_check(
    what: str, rank_name: str, check: Callable[[], None], error_type: type[RuntimeFault]
) -> None:
    """Run `check` within a limit. Raises `error_type` if it hangs, or if torch raises in it."""
    try:
        run_with_timeout("runtime-node-check", _NODE_CHECK_TIMEOUT_S, gpu.bind_to_current(check))
    except TimeoutError:
        raise error_type(
            f"node check: {what} took longer than {_NODE_CHECK_TIMEOUT_S:g} s in {rank_name}"
        ) from None
    except RuntimeFault:
        raise
    except RuntimeError as error:
        raise error_type(f"node check: {what} failed in {rank_name}: {error}") from error


def check_matmul(rank_name: str, device: str) -> None:
    """Test a device with a matrix product. One factor is a permutation, so that the result is exact
    whatever the hardware's rounding.
    """
    import torch

    # Use only numbers that are exact in bfloat16, since the entry's module may have lowered the
    # precision of matrix products.
    size = _MATMUL_SIZE
    numbers = torch.arange(size * size, dtype=torch.float32, device=device)
    values = numbers.reshape(size, size) % 251
    swap = torch.eye(size, dtype=torch.float32, device=device).flip(0)
    if not torch.equal(swap @ values, values.flip(0)):
        raise RuntimeFault(f"node check: a matmul on {device} gave a wrong result in {rank_name}")
