"""Warn if a group asks for gradient compression, but none of its models gets any."""

from __future__ import annotations

import atexit
import logging
from typing import Any

log = logging.getLogger(__name__)

_was_ddp_called_or_warning_given = False
"""True once `ddp` has been called, or the warning has been given."""


def expect_use() -> None:
    """Arrange one warning in case gradient compression is configured but never applied.

    It comes when this worker makes a DDP model itself, or ends without having called `ddp`.
    """
    from torch.nn.modules.module import register_module_module_registration_hook
    from torch.nn.parallel import DistributedDataParallel

    def warn_of_own_ddp(parent: Any, _name: str, _child: Any) -> None:
        if isinstance(parent, DistributedDataParallel):
            _warn_if_compression_unused()

    register_module_module_registration_hook(warn_of_own_ddp)
    atexit.register(_warn_if_compression_unused)


def note_use() -> None:
    """Note that `ddp` is about to wrap a model."""
    global _was_ddp_called_or_warning_given
    _was_ddp_called_or_warning_given = True


def _warn_if_compression_unused() -> None:
    global _was_ddp_called_or_warning_given
    if not _was_ddp_called_or_warning_given:
        _was_ddp_called_or_warning_given = True
        log.warning(
            "enable_gradient_compression has no effect here: it acts only on a model that the "
            "worker wraps with runtime.cluster.ddp(model)"
        )
