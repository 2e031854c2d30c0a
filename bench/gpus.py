"""Find the GPUs that a measurement may use, and wait for their work before a clock is read."""

from __future__ import annotations

import os


def list_gpus() -> list[str]:
    """Return the GPUs that torch can use, as `CUDA_VISIBLE_DEVICES` names them."""
    import torch

    count = torch.cuda.device_count()
    mask = os.environ.get("CUDA_VISIBLE_DEVICES")
    if mask is None:
        return [str(number) for number in range(count)]
    return mask.split(",")[:count]


def choose_device() -> str:
    """Return where a measured program computes. The GPUs of `provide_gpus` cannot compute."""
    return "cuda" if list_gpus() else "cpu"


def provide_gpus(count: int) -> dict[str, str]:
    """Return the variables that give torch's CUDA build emulated GPUs, if it has no real ones.

    Some libraries start CUDA as they are imported, but only where they find a GPU. The fork server
    cannot preload those, so a start without GPUs would seem faster than it is for a user.
    """
    import torch

    from tests.support.mock_cuda import mock_cuda_env

    if torch.version.cuda is None or list_gpus():
        return {}
    return mock_cuda_env(count)


def wait_for_gpu() -> None:
    """Wait for all work on the current GPU. A process that uses none does not start CUDA."""
    import torch

    if torch.cuda.is_initialized():
        torch.cuda.synchronize()


def wait_for_stream() -> None:
    """Wait for the work that would hold up the next kernel, and not for other streams."""
    import torch

    if torch.cuda.is_initialized():
        torch.cuda.current_stream().synchronize()
