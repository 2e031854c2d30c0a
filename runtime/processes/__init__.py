"""Start, watch and end the processes of one host, and manage their pipes and files.

This package knows nothing of jobs or of the control plane. The launcher and the agent build on it.
Begin with `spawn.py`, and then follow a worker's start through `starter.py`, `zygote.py` and
`child.py`.

The *reaper* is an agent's parent process, which cleans up if the agent is killed. A *process tree*
is a worker and every process that it has started. Those that outlive it are *orphans*. A
`ChildWatcher` reports a process's exit, and has nothing to do with a worker's watcher.
"""
