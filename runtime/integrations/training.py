"""Tell the job what a library's training loop is doing. Outside of a job, nothing is told.

The callbacks for transformers and for Lightning share this.

The ranks agree on a stop by one all-reduce for each optimizer step and evaluation batch, since a
signal may reach only one of them. The callbacks never save inside an evaluation, where another
callback may have swapped other weights into the model.
"""

from __future__ import annotations

import inspect
import logging
from collections.abc import Mapping
from contextlib import ExitStack
from traceback import walk_stack
from typing import Any

from runtime.base.checks import check_seconds
from runtime.checkpoint.latest import notify_checkpoint
from runtime.errors import MisuseError, RuntimeFault
from runtime.worker.identity import Worker, current_worker

log = logging.getLogger(__name__)

EVALUATION = "evaluation"
SAVING = "saving"

_RESERVED_METRIC_NAMES = ("self", "step")
"""The names of the other arguments of `Worker.report`."""

_LEADING_METRIC_NAMES = ("loss", "reward")
"""The metrics that are reported first. TRL logs some twenty, and `status` cuts off a long row."""


class CurrentPhase:
    """The one phase that a training loop is in, if any.

    A callback learns of a phase's beginning and of its end in different calls, so it cannot use a
    `with` block.
    """

    def __init__(self, timeout: float | None) -> None:
        self._timeout_s = check_seconds("phase_timeout", timeout, above_0=True)
        self._name: str | None = None
        self._open_block = ExitStack()

    def begin(self, name: str) -> None:
        """End the present phase and begin `name`. If that is the present one, it goes on."""
        if name == self._name:
            return
        self.end()
        self._name = name
        worker = find_worker()
        if worker is not None:
            self._open_block.enter_context(worker.phase(name, self._timeout_s))

    def end(self) -> None:
        """End the present phase, if there is one."""
        self._name = None
        self._open_block.close()


def find_worker() -> Worker | None:
    """Return the worker that this process is, or None under plain python or torchrun."""
    try:
        return current_worker()
    except MisuseError:
        return None


def report_progress(step: int, metrics: Mapping[Any, Any] | None = None) -> None:
    """Report a step and its metrics. The worker leaves out values that are no single numbers."""
    worker = find_worker()
    if worker is None:
        return
    named_metrics = {
        name: value
        for name, value in (metrics or {}).items()
        if isinstance(name, str) and name not in _RESERVED_METRIC_NAMES
    }
    leading = {name: named_metrics[name] for name in _LEADING_METRIC_NAMES if name in named_metrics}
    worker.report(step, **(leading | named_metrics))


def report_checkpoint(step: int, path: str) -> None:
    """Tell the job of a whole checkpoint, for `latest_checkpoint()` and the last screen."""
    if find_worker() is None:
        return
    try:
        notify_checkpoint(step, path)
    except RuntimeFault as error:
        # Only warn. The checkpoint exists anyway, and the training can go on without the master.
        log.warning("%s is saved, but the job could not be told so: %s", path, error)


def find_callers_argument(function: Any, name: str) -> Any:
    """Return the argument `name` in the innermost call of `function` that has led here, or None."""
    code = inspect.unwrap(function).__code__
    for frame, _ in walk_stack(inspect.currentframe()):
        if frame.f_code is code:
            return frame.f_locals.get(name)
    return None
