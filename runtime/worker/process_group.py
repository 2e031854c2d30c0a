"""Makes the default process group of `torch.distributed`, for elastic roles and worker groups.

On GPUs the group has gloo for CPU tensors and NCCL for CUDA tensors. It is connected before user
code sees it, within a time limit: torch's own watchdog does not notice when NCCL hangs as it
connects.

`device_id` is not passed to torch. With it, `DeviceMesh` makes sub-groups by `split_group`, which
has open faults for groups that also have gloo (pytorch#145376, pytorch#192106).
"""

from __future__ import annotations

import logging
import os
import threading
from collections.abc import Callable
from concurrent.futures import Future
from datetime import timedelta
from typing import TypeVar

from runtime.base import gpu
from runtime.base.imports import get_imported
from runtime.config import GROUP_LIMIT_VARIABLE, read_config
from runtime.errors import RendezvousError, RuntimeFault

logger = logging.getLogger(__name__)

T = TypeVar("T")

_GPU_BACKEND = "cpu:gloo,cuda:nccl"
_WARN_AFTER_S = 60.0
_DESTROY_S = 5.0

_has_begun = threading.Event()
"""Set while `create` runs, and after it has failed."""


def create(who: str, *, on_gpu: bool) -> None:
    """Form the default group from `RANK`, `WORLD_SIZE`, `MASTER_ADDR` and `MASTER_PORT`.

    With `on_gpu`, NCCL connects on the calling thread's GPU. `who` names this rank in messages.
    Raises `RendezvousError`.
    """
    if _has_begun.is_set():
        raise RendezvousError(f"{who} has failed to form the process group before: restart it")
    start = _Start(who, on_gpu=on_gpu)
    _has_begun.set()
    start.run(start.form)
    _has_begun.clear()


def connect(who: str) -> None:
    """Connect NCCL, within the limit, in a default group that user code has made."""
    start = _Start(who, on_gpu=True)
    start.run(start.connect_nccl)


def is_member() -> bool:
    """Tell whether this process is in a default group, or on its way into one."""
    is_initialized = getattr(get_imported("torch.distributed"), "is_initialized", None)
    return _has_begun.is_set() or (is_initialized is not None and bool(is_initialized()))


def destroy() -> None:
    """Destroy the default group if there is one. Give up after a few seconds, with a warning."""
    import torch.distributed as dist

    if not dist.is_available() or not dist.is_initialized():
        return
    try:
        run_on_thread("runtime-destroy-group", dist.destroy_process_group).result(_DESTROY_S)
    except TimeoutError:
        logger.warning("destroying the process group took longer than %g s; going on", _DESTROY_S)
    except RuntimeError as error:
        logger.warning("destroying the process group failed: %s", error)


def run_on_thread(name: str, work: Callable[[], T]) -> Future[T]:
    """Start `work`, which may hang in C code, on a daemon thread that has the caller's GPU."""
    future: Future[T] = Future()
    work_on_gpu = gpu.bind_to_current(work)

    def run() -> None:
        try:
            future.set_result(work_on_gpu())
        except Exception as error:  # noqa: BLE001 - whoever waits for the future raises it
            future.set_exception(error)

    threading.Thread(target=run, name=name, daemon=True).start()
    return future


def check_all_reduce(who: str, device: str, size: int) -> None:
    """All-reduce `size` numbers on `device`. Raises `RuntimeFault` if the sums are wrong."""
    import torch
    import torch.distributed as dist

    values = torch.full((size,), dist.get_rank() + 1, dtype=torch.int64, device=device)
    dist.all_reduce(values)
    world_size = dist.get_world_size()
    expected = world_size * (world_size + 1) // 2
    # Reading the result waits for the GPU.
    wrong = [value for value in values.tolist() if value != expected]
    if wrong:
        raise RuntimeFault(
            f"an all-reduce on {device} gave a wrong result in {who}: "
            f"{wrong[0]} instead of {expected}"
        )


class _Start:
    """One rank's way into the group. It knows which step it is in, and what to check there."""

    def __init__(self, who: str, *, on_gpu: bool) -> None:
        self._who = who
        self._limit_s = read_config().process_group.start_timeout_s
        self._on_gpu = on_gpu
        self._backend = _GPU_BACKEND if on_gpu else "gloo"
        self._master = f"{os.environ.get('MASTER_ADDR')}:{os.environ.get('MASTER_PORT')}"
        self._step = f"meeting the other ranks at {self._master}"
        self._advice = (
            "Check that all ranks are running and have come this far, and that no firewall "
            "closes that port. --iface chooses another network."
        )

    def run(self, take_steps: Callable[[], None]) -> None:
        """Take steps on another thread, and wait for them within the limit."""
        steps = run_on_thread("runtime-process-group", take_steps)
        try:
            self._wait_for(steps)
        except TimeoutError:
            raise self._build_error(
                f"after {self._limit_s:g} s ({GROUP_LIMIT_VARIABLE}) it is still {self._step}"
            ) from None
        except RuntimeFault:
            raise
        except (RuntimeError, ValueError) as error:  # torch's own errors are RuntimeErrors
            reason = str(error).strip().rstrip(".")
            raise self._build_error(f"it failed while {self._step}: {reason}") from error

    def _wait_for(self, steps: Future[None]) -> None:
        if self._limit_s <= _WARN_AFTER_S:
            return steps.result(self._limit_s)
        try:
            return steps.result(_WARN_AFTER_S)
        except TimeoutError:
            # One line for each host is enough.
            if os.environ.get("LOCAL_RANK", "0") == "0":
                logger.warning(
                    "%s is still %s, and gives up after %g s. %s",
                    self._who,
                    self._step,
                    self._limit_s,
                    self._advice,
                )
        return steps.result(self._limit_s - _WARN_AFTER_S)

    def form(self) -> None:
        """Meet the other ranks, and connect all backends."""
        import torch.distributed as dist

        # A limit given to `init_process_group` would be that of every later collective, too.
        timeout = max(timedelta(seconds=self._limit_s), dist.default_pg_timeout)
        store, rank, size = next(dist.rendezvous("env://", timeout=timeout))  # type: ignore[attr-defined]
        store.set_timeout(timeout)
        store = dist.PrefixStore("default_pg", store)  # type: ignore[attr-defined]

        self._step = "connecting to the other ranks with gloo"
        self._advice = (
            "Check that all ranks are running and have come this far, and that the hosts reach "
            "each other on any port. --iface or GLOO_SOCKET_IFNAME chooses another network."
        )
        dist.init_process_group(self._backend, store=store, rank=rank, world_size=size)

        if self._on_gpu:
            self.connect_nccl()

    def connect_nccl(self) -> None:
        """Make the group's first collective on the GPU, in which NCCL connects."""
        self._step = "connecting to the other ranks with NCCL"
        self._advice = (
            "NCCL needs a different GPU for each rank, and open ports between the hosts. "
            "Launch with -x NCCL_DEBUG=INFO to see what it tries, choose the network with "
            "--iface, and run `peer-runtime check` on these hosts."
        )
        check_all_reduce(self._who, "cuda", size=1)

    def _build_error(self, what_happened: str) -> RendezvousError:
        ranks = os.environ.get("WORLD_SIZE")
        return RendezvousError(
            f"{self._who} could not form the process group ({self._backend}, {ranks} ranks): "
            f"{what_happened}. {self._advice}"
        )
