"""Start, watch and end the processes of one host, and manage their pipes and files.

This package knows nothing of jobs or of the control plane. The launcher and the agent build on it.
Begin with `spawn.py`, and then follow a worker's start through `starter.py`, `zygote.py` and
`child.py`.

Starting and ending processes:
    spawn.py        starts a program in a session of its own, and signals or kills processes
    starter.py      starts workers by fork or by exec; it is the agent's side of the zygote
    zygote.py       the fork server, which imports torch and other slow modules once
    child.py        what a new worker process does before its `main`
    exit_handlers.py  runs the exit handlers of C libraries when a worker ends
    numa.py         binds a worker to the cores near its GPU
    titles.py       what `ps` and `top` show for our processes
    tunables.py     the C library's settings for workers
    reaper.py       the agent's parent, which cleans up if the agent is killed
    writers.py      starts checkpoint writers

Watching processes:
    watch.py        reports a process's exit to the event loop
    family.py       finds and kills everything that a process has started
    proctable.py    reads the state, CPU time and memory of processes and threads from /proc
    py_spy.py       reads the stacks of another process
    nvidia_smi.py   reads the use of the GPUs
    tools.py        runs those two programs
    limited_calls.py  shows an agent which calls of a worker run under a time limit
    cgroups.py      reads CPU quotas and memory limits, and counts the kills for lack of memory

Pipes and output:
    channel.py      frames between the launcher and an agent
    descriptors.py  passes a file descriptor over a unix socket
    output.py       gives each worker its pipes, or pseudo-terminals from `ptys.py`
    streams.py      copies one of them to the console, and through `logfile.py` to a file
    screen.py       tells finished lines from progress bars; `lines.py` formats both
    probe_lines.py  keeps a server's lines about our health checks off the console

Other resources of a host:
    jobdir.py       the private folder for a job's sockets
    disks.py        file operations on disks that may hang
    ports.py        free TCP ports
    lease.py        keeps a lost host from changing checkpoints
    awake.py        a timeout that does not count the time in which this process stood still
"""
