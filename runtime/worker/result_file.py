"""Keep what a worker's function has returned in a file beside its logs, for `Run.results`.

Nobody knows yet whether the result will be asked for. So its size is measured without a copy, and
only up to the limit, and a returned model costs next to nothing.
"""

from __future__ import annotations

import logging
import os
import pickle
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NamedTuple

from runtime.base.concurrency.threads import start_daemon
from runtime.base.imports import is_instance
from runtime.base.limits import ThreadLimitError
from runtime.processes.jobdir import locate_job_dir

if TYPE_CHECKING:
    from runtime.plan.worker_spec import WorkerSpec

logger = logging.getLogger(__name__)

FILE_NAME = "result"
_MAX_BYTES = 4 << 20
_WRITE_TIMEOUT_S = 5.0


class StoredResult(NamedTuple):
    """The content of the file, which holds it as a pickled plain tuple."""

    world_size: int
    parts: list[bytes]
    """The body and the buffers of the encoded value. None has no parts."""
    problem: str = ""
    """Why the value is not there."""


def store_result(spec: WorkerSpec, value: Any) -> None:
    """Write the result, or the reason why it cannot be sent. This never fails the worker."""
    folder = os.path.dirname(spec.error_file)
    has_logs = folder not in ("", locate_job_dir(spec.address))
    if not has_logs:
        return
    try:
        result = StoredResult(spec.info.world_size, [] if value is None else _encode(value))
    except Exception as error:  # noqa: BLE001 - the user's own pickling may raise anything
        result = StoredResult(spec.info.world_size, [], str(error))
    # The disk may hang, so write the file on a thread.
    with suppress(ThreadLimitError):
        writer = start_daemon("runtime-result-file", _write, f"{folder}/{FILE_NAME}", result)
        writer.join(_WRITE_TIMEOUT_S)


def _encode(value: Any) -> list[bytes]:
    # Imported late, since most functions return nothing.
    import cloudpickle

    from runtime.wire import codec

    meter = _SizeMeter()

    class MeasuringPickler(cloudpickle.Pickler):  # type: ignore[misc]
        persistent_id = staticmethod(meter.count_array)

    MeasuringPickler(meter, protocol=5).dump(value)
    body, buffers = codec.encode(value, what="the result")
    return [bytes(part) for part in (body, *buffers)]


class _SizeMeter:
    """A file for a pickler that keeps nothing, and raises as soon as the limit is passed."""

    def __init__(self) -> None:
        self._size = 0

    def write(self, data: bytes) -> None:
        self._add(memoryview(data).nbytes)

    def count_array(self, value: Any) -> int | None:
        """Count a tensor or an array and have it left out, since pickling it would copy it."""
        if is_instance(value, "torch", "Tensor"):
            return self._add(value.numel() * value.element_size())
        if is_instance(value, "numpy", "ndarray") and not value.dtype.hasobject:
            return self._add(value.nbytes)
        return None

    def _add(self, size: int) -> int:
        self._size += size
        if self._size > _MAX_BYTES:
            raise ValueError(
                f"it is larger than {_MAX_BYTES >> 20} MiB. Save it, and return the path"
            )
        return self._size


def _write(path: str, result: StoredResult) -> None:
    try:
        # Let nobody else write to the file, since the program that asks for it will unpickle it.
        with open(os.open(f"{path}.new", os.O_WRONLY | os.O_CREAT, 0o600), "wb") as file:
            pickle.dump(tuple(result), file)
        os.replace(f"{path}.new", path)
    except OSError as error:
        logger.debug("cannot write %s: %s", path, error)
