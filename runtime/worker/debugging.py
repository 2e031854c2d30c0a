"""`breakpoint()` in a worker."""

from __future__ import annotations

import os
import sys
import warnings
from importlib import import_module
from typing import Any


def on_breakpoint(worker: str, *args: Any, **kwargs: Any) -> None:
    """For `sys.breakpointhook`. pdb talks to the terminal directly: the console would hold its prompt back.

    A worker without input goes on, since pdb would end it, and the job that another rank is debugging."""
    if os.path.samestat(os.fstat(0), os.stat(os.devnull)):
        warnings.warn(
            f"breakpoint() is skipped: no input; launch from a terminal with --stdin {worker}",
            stacklevel=2,
        )
        return
    screen = os.fdopen(0, "w", closefd=False) if os.isatty(0) else None
    debugger = import_module("pdb").Pdb(stdout=screen, nosigint=True)
    debugger.prompt = f"[{worker}] (Pdb) " if screen else debugger.prompt
    debugger.set_trace(sys._getframe(1))
