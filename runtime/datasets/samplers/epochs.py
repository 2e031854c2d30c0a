"""Tell the program's calls of a sampler's `set_epoch` from the loader's own."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any


class EpochRecorder:
    """Takes the place of a sampler's `set_epoch`, since the call may leave no readable trace."""

    def __init__(self, sampler: Any) -> None:
        self._set_epoch = sampler.set_epoch
        self.last_call: int | None = None
        """The epoch of the program's last call."""
        epoch = getattr(sampler, "epoch", 0)
        self.first_epoch = epoch if isinstance(epoch, int) else 0
        """The result of earlier calls, which `DistributedSampler` keeps as `epoch`."""

    def __call__(self, epoch: int, *args: Any, **kwargs: Any) -> Any:
        self.last_call = epoch
        return self._set_epoch(epoch, *args, **kwargs)


def attach_recorders(samplers: Sequence[Any]) -> list[EpochRecorder]:
    """Return the recorders of the samplers that have `set_epoch`. All loaders share them."""
    recorders = []
    for sampler in samplers:
        if hasattr(sampler, "set_epoch") and hasattr(sampler, "__dict__"):
            if not isinstance(sampler.set_epoch, EpochRecorder):
                vars(sampler)["set_epoch"] = EpochRecorder(sampler)
            recorders.append(sampler.set_epoch)
    return recorders


@contextmanager
def ignore_calls(recorders: Sequence[EpochRecorder]) -> Iterator[None]:
    """Forget the calls within this block, which the loader or the sampler itself makes."""
    last_calls = [recorder.last_call for recorder in recorders]
    try:
        yield
    finally:
        for recorder, last_call in zip(recorders, last_calls, strict=True):
            recorder.last_call = last_call
