"""Run the worker: the process that runs the user's code, one for each rank of a role.

User code runs on the main thread. The worker's `Node` (its connections, calls and access to the
master) runs on a second thread, which starts only when it is needed.

Begin with `main.py`, which follows a worker from its start to its exit code. A rank of an embedded
job becomes a worker in `embedded.py`.

The *exit note* is the file in which a worker that leaves no error file writes the exception that
its exit hides, or else the place of its exit. It becomes the `exit_trace` of its `Death`.
"""

from typing import TYPE_CHECKING

from runtime.base.exports import export_lazily

if TYPE_CHECKING:
    from runtime.worker.identity import Worker as Worker
    from runtime.worker.identity import current_worker as current_worker

__all__ = export_lazily(__name__)
