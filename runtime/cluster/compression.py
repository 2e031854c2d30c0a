"""Warns a worker whose group asks for gradient compression, while no model of it gets any."""

from __future__ import annotations

import atexit
import logging
from typing import Any

log = logging.getLogger(__name__)

_is_settled = False
"""Whether `ddp` has been called, or the warning given."""


def expect_use() -> None:
    """Warn once: when this worker makes a DDP model itself, or ends without having called `ddp`."""
    from torch.nn.modules.module import register_module_module_registration_hook
    from torch.nn.parallel import DistributedDataParallel

    def warn_of_own_ddp(parent: Any, _name: str, _child: Any) -> None:
        if isinstance(parent, DistributedDataParallel):
            _warn_unless_used()

    register_module_module_registration_hook(warn_of_own_ddp)
    atexit.register(_warn_unless_used)


def note_use() -> None:
    """Note that `ddp` is about to wrap a model."""
    global _is_settled
    _is_settled = True


def _warn_unless_used() -> None:
    global _is_settled
    if not _is_settled:
        _is_settled = True
        log.warning(
            "enable_gradient_compression has no effect here: it acts only on a model that the "
            "worker wraps with runtime.cluster.ddp(model)"
        )
