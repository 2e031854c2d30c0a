"""Keep the name under which a launcher of version 0.1 starts the reaper (`reaper.py`)."""

from runtime.processes.reaper import fork_agent as start_guarded

__all__ = ["start_guarded"]
