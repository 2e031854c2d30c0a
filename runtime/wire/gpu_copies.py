"""Copy a GPU tensor to the host without waiting for the GPU.

`tensor.cpu()` waits for all work that is queued on the current stream, which an event loop must
not do. A copy into pinned memory is only queued. It has its place in the stream, so it takes the
tensor as it is now, whatever is queued on that stream afterwards.
"""

from __future__ import annotations

import sys
from typing import Any


class GpuCopy:
    """A queued copy of `source`, a row of bytes on a GPU. `view` is valid after `wait`.

    Raises `RuntimeError` if there is no pinned memory for it.
    """

    def __init__(self, source: Any) -> None:
        torch = sys.modules["torch"]
        pinned = torch.empty(len(source), dtype=torch.uint8, device="cpu", pin_memory=True)
        pinned.copy_(source, non_blocking=True)
        # A blocking event lets the waiting thread sleep instead of spin.
        self._event = torch.cuda.Event(blocking=True)
        self._event.record(torch.cuda.current_stream(source.device))
        # Once freed, the source could be given to a tensor of another stream and be overwritten.
        self._source = source
        self._device = source.device
        self.view: memoryview = pinned.numpy().data

    def __len__(self) -> int:
        return len(self.view)

    def wait(self) -> None:
        """Block until the copy is done. This puts the calling thread on the tensor's device."""
        sys.modules["torch"].cuda.set_device(self._device)
        self._event.synchronize()
        self._source = None
