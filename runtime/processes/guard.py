"""Keep the name under which a launcher of version 0.1 starts the reaper (`reaper.py`)."""

from runtime.processes.reaper import start_guarded

__all__ = ["start_guarded"]
