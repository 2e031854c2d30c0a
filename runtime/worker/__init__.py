"""The worker: the process that runs the user's code, one for each rank of a role.

User code runs on the main thread. The worker's *node* (its connections, calls and access to the
master) runs on a second thread, which starts only when it is needed.

Begin with `main.py`, which follows a worker from its start to its exit code.

    identity          `current_worker()`, and the `Worker` that it returns
    scripts, objects  load the entry: a script or module, or a function or class
    rank_setup        selects the GPU, checks the node, and forms the `process_group`
    stages, handlers  run the entry's stages, and its sync `@rpc` handlers
    hosted_object     calls the methods of a group's worker or of a Ray actor
    connection        starts the `node` on its `node_thread`, joins the job, and leaves it
    signals           turns SIGTERM into a request to stop
    watcher           tells the agent what the worker is doing, for when the job hangs
    debugging         makes `breakpoint()` and `input()` work
    error_report      prints the program's error, and writes it down for the agent
    exit_note         writes down an exit without an error, and the exception that it hides
    finalization      does what the interpreter does at a normal exit

Behind a shell script or another command, `wrapped.py` gives each Python only a watcher.
`shell_scripts.py` tells it where that would change what the script does.

A rank that torchrun, srun or mpirun has started becomes a worker in `embedded.py`, with the help of
`torchrun_env`, `store_rendezvous`, `embedded_plan` and `embedded_agent`. `job_of_one` makes a job
of a lone process, for tests.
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
