"""What runs in the process of a group's worker: it makes the user's object, exposes its methods, and says how it is."""

from __future__ import annotations

import asyncio
import functools
import inspect
import logging
import os
import pickle
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pkgutil import resolve_name
from typing import Any

from runtime import gpu, process_group
from runtime.errors import MisuseError
from runtime.peer import context
from runtime.peer.method import rpc
from runtime.peer.proxy import export_rpc_method
from runtime.plan.devices import MASK, visible
from runtime.rank_setup import describe_rank, find_device_type
from runtime.worker import current_worker

log = logging.getLogger(__name__)

_READ_AT_CUDA_START = (
    MASK,
    "CUDA_DEVICE_MAX_CONNECTIONS",
    "CUDA_DEVICE_ORDER",
    "CUDA_LAUNCH_BLOCKING",
    "PYTORCH_ALLOC_CONF",
    "PYTORCH_CUDA_ALLOC_CONF",
)

_settings: dict[str, Any] = {}
"""Of this process's group."""


class Host:
    """The entry of a group's role."""

    def __init__(self) -> None:
        self._busy: dict[object, tuple[float, str, int]] = {}
        """Of each call that runs: since when, its method, its thread."""
        self._cpu = time.monotonic(), time.process_time()

    @rpc("group.load")
    def load(self, kind: str | bytes, settings: Mapping[str, Any]) -> None:
        """Set this worker's variables, import its class, and select its GPU."""
        own = settings["workers"][int(os.environ["RANK"])]
        _settings.update(settings)
        os.environ.update(own["env"])
        self._class = resolve_name(kind) if isinstance(kind, str) else pickle.loads(kind)
        self._configured_kwargs = _configured(self._class, own)
        if own["gpu"] is not None:
            _select_gpu(own["gpu"])

    @rpc("group.create")
    def create(self, args: Any, kwargs: Any) -> list[str]:
        """Run the constructor, expose the object's methods, and return their names."""
        own_gpu = gpu.get_selected()
        with _warning_of_late_variables():
            self._worker = worker = self._class(*args, **kwargs | self._configured_kwargs)
        gpu.adopt_main_threads_choice()
        if own_gpu not in (None, gpu.get_selected()):
            log.warning(
                "the constructor has moved this worker from its own GPU, cuda:%d, to cuda:%d. If a "
                "library takes LOCAL_RANK for the device, give the WorkerGroup "
                "rank_based_gpu_selection=True",
                own_gpu,
                gpu.get_selected(),
            )
        names = [name for name in dir(worker) if _is_public_method(worker, name)]
        for name in names:
            export_rpc_method(name, self._watched(name, getattr(worker, name)))
        return names

    @rpc("group.join")
    def join(self) -> None:
        """Form the group's process group, or connect the one that the constructor has made."""
        import torch.distributed as dist

        if not dist.is_initialized():
            init_process_group()
            return
        # A group of another size has other members, or is an engine's own.
        has_all_workers = dist.get_world_size() == len(_settings["workers"])
        if has_all_workers and _uses_nccl() and "nccl" in dist.get_backend_config():
            process_group.connect(_describe_self())

    @rpc("group.inspect")
    async def inspect(self) -> dict[str, Any]:
        """Answers beside a plain method that runs."""
        since, method, thread = min(self._busy.copy().values(), default=(0.0, "", 0))
        frame = sys._current_frames().get(thread)
        frames = traceback.extract_stack(frame) if frame and thread != threading.get_ident() else []
        ours = max((n for n, one in enumerate(frames) if one.filename == __file__), default=-1)
        # The user's own call, which torch does not count before it has returned.
        is_joining = any(one.name == "init_process_group" for one in frames)
        return {
            "busy_s": time.monotonic() - since if method else None,
            "stack": f"in {method}()\n{''.join(traceback.format_list(frames[ours + 1 :]))}",
            "in_group": is_joining or process_group.is_member(),
        }

    @rpc("group.usage")
    async def usage(self) -> list[Any]:
        """The fields of `ResourceUsage` after the rank."""
        import resource

        import psutil

        (then, used), self._cpu = self._cpu, (time.monotonic(), time.process_time())
        percent = 100 * (self._cpu[1] - used) / (self._cpu[0] - then)
        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss << 10
        return [percent, psutil.Process().memory_info().rss, peak, *_gpu_bytes()]

    def _watched(self, name: str, method: Callable[..., Any]) -> Callable[..., Any]:
        if not inspect.isroutine(method):  # a model, say
            method = method.__call__  # type: ignore[operator]

        def plain(*args: Any, **kwargs: Any) -> Any:
            with self._running(name):
                return method(*args, **kwargs)

        async def awaited(*args: Any, **kwargs: Any) -> Any:
            with self._running(name):
                if inspect.iscoroutinefunction(method):
                    return await method(*args, **kwargs)
                # The plain wrapper of a decorator: it gives the coroutine, or runs it to its end.
                result = await asyncio.to_thread(method, *args, **kwargs)
                return await result if inspect.isawaitable(result) else result

        if inspect.isgeneratorfunction(method) or inspect.isasyncgenfunction(method):
            return method
        is_async = inspect.iscoroutinefunction
        inner = inspect.unwrap(method, stop=is_async)
        return functools.update_wrapper(awaited if is_async(inner) else plain, method)

    @contextmanager
    def _running(self, name: str) -> Iterator[None]:
        self._busy[key := object()] = time.monotonic(), name, threading.get_ident()
        try:
            yield
        finally:
            del self._busy[key]
            if _settings["monitor_memory"]:
                _report_memory()


def _is_public_method(worker: Any, name: str) -> bool:
    """Without running a property."""
    raw = None if name.startswith("_") else inspect.getattr_static(worker, name, None)
    return callable(raw) or isinstance(raw, classmethod | functools.partialmethod)


def _gpu_bytes() -> tuple[int, int]:
    """What torch has reserved: now, and at most."""
    if not gpu.is_cuda_started():
        return 0, 0
    cuda = sys.modules["torch.cuda"]
    return cuda.memory_reserved(), cuda.max_memory_reserved()


def _report_memory() -> None:
    import psutil

    on_gpu = {"gpu_gib": _gpu_bytes()[0] / 2**30} if gpu.is_cuda_started() else {}
    current_worker().report(None, memory_gib=psutil.Process().memory_info().rss / 2**30, **on_gpu)


def _configured(kind: Any, own: Mapping[str, Any]) -> dict[str, Any]:
    """Set the variables that `configure_worker` asks for; gives its arguments for the constructor."""
    if (configure := getattr(kind, "configure_worker", None)) is None:
        return {}
    takes = inspect.signature(configure).parameters
    takes_all = any(one.kind is one.VAR_KEYWORD for one in takes.values())
    answer = configure(
        **{name: value for name, value in own["configure"].items() if takes_all or name in takes}
    )
    if not isinstance(answer, tuple | list) or len(answer) not in (3, 4):
        raise MisuseError(
            "configure_worker must return (resources, env_vars, init_kwargs, runtime_env), each a dict or None"
        )
    _, env, arguments, runtime_env = (dict(part or {}) for part in [*answer, None][:4])
    env = runtime_env.pop("env_vars", {}) | env
    os.environ.update({name: str(value) for name, value in env.items()})
    if runtime_env:
        raise MisuseError(
            f"configure_worker: of a runtime_env only env_vars is taken, not {', '.join(runtime_env)}"
        )
    return arguments


def _select_gpu(device: str) -> None:
    """Select the GPU of this worker's bundle, which `device` names as the mask does.

    This starts CUDA. Until that is done, torch's `init_device_mesh` takes `LOCAL_RANK` for the
    number of the device, which here it is not.
    """
    if not _may_use_gpus():
        return  # The bundles stand for the slots of a host without GPUs.
    import torch

    if not torch.cuda.is_available():
        return
    # The user may have replaced or removed the mask.
    count = torch.cuda.device_count()
    mask = os.environ.get(MASK)
    devices = [str(index) for index in range(count)] if mask is None else visible(mask)
    if device in devices:
        gpu.select(devices.index(device))
    else:
        gpu.select(int(os.environ["LOCAL_RANK"]) % count)


@contextmanager
def _warning_of_late_variables() -> Iterator[None]:
    """Warn if the block changes a variable that CUDA, which has been started, has read already."""
    was_started = gpu.is_cuda_started()
    before = dict(os.environ)
    yield
    changed = [name for name in _READ_AT_CUDA_START if os.environ.get(name) != before.get(name)]
    if was_started and changed:
        log.warning(
            "the constructor has changed %s after CUDA was started, so only child processes see "
            "the change. To set it for the worker, use env_vars= or configure_worker",
            ", ".join(changed),
        )


def init_process_group() -> None:
    """In a worker: form the process group of its worker group, unless there is one. Call it in a constructor that needs it."""
    import torch.distributed as dist

    if dist.is_initialized():
        return
    on_gpu = _uses_nccl()
    if on_gpu and _settings.get("shares_gpus"):
        raise MisuseError(
            "workers of this group share a GPU, and NCCL needs a different GPU for each rank. Give "
            "the cluster communication_backend='nccl', which keeps its bundles apart, or 'gloo'"
        )
    process_group.create(_describe_self(), on_gpu=on_gpu)


def _uses_nccl() -> bool:
    import torch

    return _settings.get("backend") != "gloo" and _may_use_gpus() and torch.cuda.is_available()


def _describe_self() -> str:
    spec = context.identity()
    if spec is None:  # `ddp` also works in a script that torchrun has started
        return f"rank {os.environ.get('RANK')}"
    return describe_rank(spec.info)


def _may_use_gpus() -> bool:
    """Return False if the job or its host is known to compute on the CPU. This imports no torch."""
    spec = context.identity()
    return spec is None or find_device_type(spec.job) == "GPU"


def ddp(model: Any, **options: Any) -> Any:
    """In a worker: `DistributedDataParallel(model, **options)` over its group, with the group's gradient compression."""
    from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
    from torch.nn.parallel import DistributedDataParallel

    init_process_group()
    wrapped, group = DistributedDataParallel(model, **options), options.get("process_group")
    if (kind := _settings.get("compression")) == "powersgd":
        state = powerSGD_hook.PowerSGDState(group, 4)
        wrapped.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    elif kind:
        compress = getattr(default_hooks, f"{kind}_compress_hook")
        # torch refuses its bf16 hook by name where there is no NCCL, though gloo can do it.
        wrapped.register_comm_hook(group, lambda state, bucket: compress(state, bucket))
    return wrapped
