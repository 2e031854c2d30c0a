"""Make `breakpoint()` work in a worker, whose output normally passes through the launcher."""

from __future__ import annotations

import os
import sys
import warnings
from importlib import import_module
from typing import Any


def enter_debugger(worker_name: str, *args: Any, **kwargs: Any) -> None:
    """Start pdb in the caller's frame. A worker installs this as `sys.breakpointhook`."""
    # Without input pdb would end this worker, and so the job that another rank is debugging.
    if os.path.samestat(os.fstat(0), os.stat(os.devnull)):
        warnings.warn(
            f"breakpoint() is skipped: no input; launch from a terminal with --stdin {worker_name}",
            stacklevel=2,
        )
        return
    # pdb writes to the terminal directly, since the launcher would hold back its prompt.
    terminal = os.fdopen(0, "w", closefd=False) if os.isatty(0) else None
    debugger = import_module("pdb").Pdb(stdout=terminal, nosigint=True)
    if terminal:
        debugger.prompt = f"[{worker_name}] (Pdb) "
    debugger.set_trace(sys._getframe(1))
