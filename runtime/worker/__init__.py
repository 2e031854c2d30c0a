"""The worker: the process that runs the user's code, one for each rank of a role.

Begin with `main.py`, which follows a worker from its start to its exit code.
"""

from typing import TYPE_CHECKING

from runtime.base.exports import LazyExports

if TYPE_CHECKING:
    from runtime.worker.identity import Worker as Worker
    from runtime.worker.identity import current_worker as current_worker

_EXPORTS = LazyExports(__name__, {"runtime.worker.identity": ["Worker", "current_worker"]})
__all__ = _EXPORTS.names
__getattr__ = _EXPORTS.find
__dir__ = _EXPORTS.list_names
