"""End a worker that has found itself unable to work, so that a new one can replace it."""

from __future__ import annotations

import os
import sys
from typing import NoReturn

from runtime.worker import error_report


class BrokenWorkerError(Exception):
    """The failure of a worker that has called `exit_as_broken`. It is reported, and never raised.

    `control/failures.py` knows it by its name.
    """

    __module__ = "runtime"


def exit_as_broken(reason: str, error_file: str, step: int | None) -> NoReturn:
    """Report `reason` as this worker's failure, and end the process at once, from any thread.

    Nothing is cleaned up, since that may need the very thing that is broken. The agent ends the
    worker's child processes.
    """
    error = BrokenWorkerError(reason)
    error.__context__ = sys.exception()
    try:
        error_report.report_error(error, error_file, step)
        sys.stdout.flush()
    finally:
        os._exit(1)
