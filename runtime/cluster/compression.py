"""Warn if a group asks for gradient compression, but none of its models gets any."""

from __future__ import annotations

import atexit
import logging

log = logging.getLogger(__name__)


def expect_use() -> None:
    """Warn at this worker's exit, unless it has called `ddp` by then."""
    atexit.register(_warn_of_unused_compression)


def note_use() -> None:
    """Note that `ddp` is about to wrap a model."""
    atexit.unregister(_warn_of_unused_compression)


def _warn_of_unused_compression() -> None:
    log.warning(
        "enable_gradient_compression has no effect here: it acts only on a model that the "
        "worker wraps with runtime.cluster.ddp(model)"
    )
