"""Find out whether this process could compute on a GPU, without initializing CUDA's driver.

`torch.cuda.is_available` initializes it, after which no forked child can use a GPU, and vLLM forks
its engine. These questions are not worth an import of torch either.
"""

from __future__ import annotations

import os
import signal
import warnings
from typing import Any, NoReturn

from runtime.base import gpu
from runtime.base.imports import get_imported

_PROBE_TIMEOUT_S = 30
_NO_GPU_EXIT_CODE = 1


def sees_gpus() -> bool:
    """Return whether this process is shown a GPU, whether or not its driver works."""
    torch = get_imported("torch")
    if torch is not None:
        return bool(torch.cuda.device_count() > 0)  # This asks NVML.
    from runtime.plan.hostinfo import count_gpus

    return count_gpus() > 0


def is_driver_unusable() -> bool:
    """Return whether torch is known to fail on this driver, as on one that is too old for it."""
    torch = get_imported("torch")
    if torch is None or gpu.is_cuda_started():
        return False
    try:
        pid = os.fork()
        if pid == 0:
            _probe_driver_and_exit(torch)
        _, status = os.waitpid(pid, 0)
    except OSError:  # There is no memory for a fork, or the program reaps all children itself.
        return False
    if os.waitstatus_to_exitcode(status) != _NO_GPU_EXIT_CODE:
        return False
    # The child also fails if a library has initialized the driver here. Either way, forks of this
    # process cannot use a GPU, so asking does no more harm.
    return not torch.cuda.is_available()


def _probe_driver_and_exit(torch: Any) -> NoReturn:
    exit_code = 0
    try:
        # A driver may hang, and so may a lock that another thread has held during the fork.
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        signal.alarm(_PROBE_TIMEOUT_S)
        warnings.simplefilter("ignore")  # The parent gets torch's warning too.
        if not torch.cuda.is_available():
            exit_code = _NO_GPU_EXIT_CODE
    finally:
        os._exit(exit_code)
