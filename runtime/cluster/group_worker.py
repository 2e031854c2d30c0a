"""What runs in the process of a group's worker: it makes the user's object, exposes its methods, and says how it is."""

from __future__ import annotations

import asyncio
import contextvars
import functools
import inspect
import logging
import os
import pickle
import sys
import threading
import time
import traceback
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import aclosing, closing, contextmanager
from pkgutil import resolve_name
from typing import Any, NamedTuple

from runtime.base import gpu
from runtime.calls import context, user_loop
from runtime.calls.handler_context import current_handler
from runtime.calls.method import copy_rpc_options, peer_loop_rpc, rpc
from runtime.calls.proxy import export_rpc_method
from runtime.cluster import compression
from runtime.cluster.step_gate import StepGate
from runtime.errors import Closed, MisuseError
from runtime.plan.devices import MASK_VARIABLE, parse_mask
from runtime.worker import process_group
from runtime.worker.identity import current_worker
from runtime.worker.rank_setup import describe_rank, find_device_type

log = logging.getLogger(__name__)

_READ_AT_CUDA_START = (
    MASK_VARIABLE,
    "CUDA_DEVICE_MAX_CONNECTIONS",
    "CUDA_DEVICE_ORDER",
    "CUDA_LAUNCH_BLOCKING",
    "PYTORCH_ALLOC_CONF",
    "PYTORCH_CUDA_ALLOC_CONF",
)

_POLL_S = 0.01
_END = object()

_settings: dict[str, Any] = {}
"""Of this process's group."""
_destroyed: list[Any] = []


class _Busy(NamedTuple):
    """A call that runs, or a generator that is making an item."""

    since: float
    method: str
    thread: int
    is_stream: bool


class GroupWorker:
    """The entry of a group's role."""

    def __init__(self) -> None:
        self._worker: Any = None
        self._guard = StepGate()
        self._busy: dict[object, _Busy] = {}
        self._cpu = time.monotonic(), time.process_time()
        self._variables: dict[contextvars.ContextVar[Any], Any] = {}
        """The context variables as the constructor, or the last plain method, has left them."""

    def teardown(self) -> None:
        """Let the async calls that run come to their end, then free the user's object."""
        while any(not busy.is_stream for busy in self._busy.copy().values()):
            time.sleep(_POLL_S)
        worker = self._worker
        self._worker = None
        if hasattr(type(worker), "__del__"):
            # A stream, a task or a global may still refer to the object, and the process ends
            # without collecting it. It is kept, so that Python does not call this a second time.
            _destroyed.append(worker)
            worker.__del__()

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
        if settings["compression"] and os.environ["RANK"] == "0":
            compression.expect_use()

    @rpc("group.create")
    def create(self, args: Any, kwargs: Any) -> list[str]:
        """Run the constructor, expose the object's methods, and return their names."""
        own_gpu = gpu.get_selected()
        user_loop.restore_on_main_thread()
        with _warning_of_late_variables():
            self._worker = worker = self._class(*args, **kwargs | self._configured_kwargs)
        self._keep_variables()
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
            export_rpc_method(name, self._guard.wrap(name, self._make_handler(name)))
        for name, method in self._guard.exports().items():
            export_rpc_method(name, peer_loop_rpc(name)(method))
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

    @peer_loop_rpc("group.inspect")
    def inspect(self) -> dict[str, Any]:
        """Say which call has been running for longest, and where it is."""
        oldest = min(self._busy.copy().values(), default=None)
        if oldest is None:
            return {"busy_s": None, "stack": "", "in_group": process_group.is_member()}
        frames = _extract_user_frames(oldest.thread)
        # The user's own call, which torch does not count before it has returned.
        is_joining = any(frame.name == "init_process_group" for frame in frames)
        return {
            "busy_s": time.monotonic() - oldest.since,
            "stack": f"in {oldest.method}()\n{''.join(traceback.format_list(frames))}",
            "in_group": is_joining or process_group.is_member(),
        }

    @peer_loop_rpc("group.usage")
    def usage(self) -> list[Any]:
        """Return the fields of `ResourceUsage` after the rank."""
        import resource

        import psutil

        then, used_then = self._cpu
        now = time.monotonic()
        used_now = time.process_time()
        self._cpu = now, used_now
        percent = 100 * (used_now - used_then) / (now - then)
        peak_kib = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        return [percent, psutil.Process().memory_info().rss, peak_kib * 1024, *_gpu_bytes()]

    def _make_handler(self, name: str) -> Callable[..., Any]:
        """Make a handler of the same kind as the method `name`.

        It looks the name up at each call and keeps nothing, so the user may replace or delete a
        callable attribute such as a model.
        """
        method = self._find(name)
        inner = inspect.unwrap(method, stop=inspect.iscoroutinefunction)
        call: Callable[..., Any]
        if inspect.isgeneratorfunction(method):
            call = self._iterate
        elif inspect.isasyncgenfunction(method):
            call = self._iterate_async
        elif inspect.iscoroutinefunction(inner):
            call = self._call_async
        else:
            call = self._call
        return copy_rpc_options(method, functools.partial(call, name))

    def _find(self, name: str) -> Any:
        if self._worker is None:
            raise Closed(f"{name}() was called while its worker was shutting down")
        method = getattr(self._worker, name)
        if callable(method) and not inspect.isroutine(method):  # a model, say
            return method.__call__
        return method

    def _call(self, name: str, /, *args: Any, **kwargs: Any) -> Any:
        self._restore_variables()
        with self._running(name):
            try:
                result = self._find(name)(*args, **kwargs)
            finally:
                self._keep_variables()
            if inspect.iscoroutine(result):  # The attribute has been replaced by an async one.
                return user_loop.get().run_until_complete(result)
            return result

    async def _call_async(self, name: str, /, *args: Any, **kwargs: Any) -> Any:
        self._restore_variables()
        with self._running(name):
            method = self._find(name)
            if inspect.iscoroutinefunction(method):
                return await method(*args, **kwargs)
            # The plain wrapper of a decorator: it gives the coroutine, or runs it to its end.
            result = await asyncio.to_thread(method, *args, **kwargs)
            return await result if inspect.isawaitable(result) else result

    def _iterate(self, name: str, /, *args: Any, **kwargs: Any) -> Iterator[Any]:
        self._restore_variables()
        with closing(self._find(name)(*args, **kwargs)) as items:
            while True:
                # A generator that waits for its reader is not busy.
                with self._running(name, is_stream=True):
                    item = next(items, _END)
                if item is _END:
                    return
                yield item

    async def _iterate_async(self, name: str, /, *args: Any, **kwargs: Any) -> AsyncIterator[Any]:
        self._restore_variables()
        async with aclosing(self._find(name)(*args, **kwargs)) as items:
            while True:
                with self._running(name, is_stream=True):
                    item = await anext(items, _END)
                if item is _END:
                    return
                yield item

    def _keep_variables(self) -> None:
        """Note the main thread's context variables, such as the one that `numpy.seterr` sets."""
        if threading.current_thread() is threading.main_thread():
            variables = dict(contextvars.copy_context())
            variables.pop(current_handler, None)
            self._variables = variables

    def _restore_variables(self) -> None:
        """Set them for this call, since each begins in a context of its own."""
        for variable, value in self._variables.items():
            variable.set(value)

    @contextmanager
    def _running(self, name: str, *, is_stream: bool = False) -> Iterator[None]:
        key = object()
        self._busy[key] = _Busy(time.monotonic(), name, threading.get_ident(), is_stream)
        try:
            yield
        finally:
            del self._busy[key]
            if _settings["monitor_memory"] and not is_stream:
                _report_memory()


def _extract_user_frames(thread: int) -> list[traceback.FrameSummary]:
    """Return the frames of the method that `thread` is in. An idle event loop is in none."""
    frame = sys._current_frames().get(thread)
    frames = traceback.extract_stack(frame) if frame is not None else []
    ours = [place for place, one in enumerate(frames) if one.filename == __file__]
    return frames[ours[-1] + 1 :] if ours else []


def _is_public_method(worker: Any, name: str) -> bool:
    """Without running a property."""
    raw = None if name.startswith("_") else inspect.getattr_static(worker, name, None)
    return callable(raw) or isinstance(raw, classmethod | functools.partialmethod)


def _gpu_bytes() -> tuple[int, int]:
    """What torch has reserved: now, and at most."""
    if not gpu.is_cuda_started():
        return 0, 0
    cuda = sys.modules["torch.cuda"]
    device = gpu.get_selected()  # The peer loop, which may be asking, is on no particular GPU.
    return cuda.memory_reserved(device), cuda.max_memory_reserved(device)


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
    mask = os.environ.get(MASK_VARIABLE)
    devices = [str(index) for index in range(count)] if mask is None else parse_mask(mask)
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
    spec = context.get_identity()
    if spec is None:  # `ddp` also works in a script that torchrun has started
        return f"rank {os.environ.get('RANK')}"
    return describe_rank(spec.info)


def _may_use_gpus() -> bool:
    """Return False if the job or its host is known to compute on the CPU. This imports no torch."""
    spec = context.get_identity()
    return spec is None or find_device_type(spec.job) == "GPU"


def ddp(model: Any, **options: Any) -> Any:
    """In a worker: `DistributedDataParallel(model, **options)` over its group, with the group's gradient compression."""
    from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
    from torch.nn.parallel import DistributedDataParallel

    init_process_group()
    compression.note_use()
    wrapped = DistributedDataParallel(model, **options)
    group = options.get("process_group")
    if (kind := _settings.get("compression")) == "powersgd":
        state = powerSGD_hook.PowerSGDState(group, 4)
        wrapped.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    elif kind:
        compress = getattr(default_hooks, f"{kind}_compress_hook")
        # torch refuses its bf16 hook by name where there is no NCCL, though gloo can do it.
        wrapped.register_comm_hook(group, lambda state, bucket: compress(state, bucket))
    return wrapped
