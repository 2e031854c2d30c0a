"""Warn if a group asks for gradient compression, but none of its models gets any."""

from __future__ import annotations

import logging

from runtime.base.user_program import ending

log = logging.getLogger(__name__)


def expect_use() -> None:
    """Warn at this worker's exit, unless it has called `ddp` by then."""
    ending.add(ending.Step.REPORT_ERRORS, _warn_of_unused_compression)


def note_use() -> None:
    """Note that `ddp` is about to wrap a model."""
    ending.remove(ending.Step.REPORT_ERRORS, _warn_of_unused_compression)


def _warn_of_unused_compression() -> None:
    log.warning(
        "enable_gradient_compression has no effect here: it acts only on a model that the "
        "worker wraps with runtime.cluster.ddp(model)"
    )
