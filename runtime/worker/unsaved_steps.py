"""Keep a file that tells the agent which of this worker's last saves are not known to be written.

A worker that a stop kills, or terminates within C code, cannot say that it has lost a save. So the
file is kept up to date all along, and the agent reads it after the worker's end.
"""

from __future__ import annotations

import json
import os
import threading
from contextlib import suppress

from runtime.base.user_program import background_saves
from runtime.processes.jobdir import locate_worker_file


def keep_file_up_to_date(address: str) -> None:
    """Rewrite the file of the worker at `address` whenever one of its saves begins or ends."""
    path = locate_worker_file(address, "unsaved")
    worker_pid = os.getpid()
    rewriting = threading.RLock()

    def rewrite() -> None:
        if os.getpid() != worker_pid:
            return  # A forked child is not the worker.
        with rewriting, suppress(OSError):
            # Remove the old file first, even if no new one can be written. An outdated file would
            # report a save as lost.
            with suppress(FileNotFoundError):
                os.unlink(path)
            steps = background_saves.list_unsaved_steps()
            if steps:
                with open(path, "w", encoding="ascii") as file:
                    json.dump(steps, file)

    background_saves.call_at_each_change(rewrite)
