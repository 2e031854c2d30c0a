"""The process above an agent, for the case that the agent is killed.

It waits for the agent, ends whatever of the job has outlived it, carries out the agent's `Will`,
and exits with the agent's code as a shell gives it. So a launcher need not adopt orphans, or tell
them from its program's own children. The guard holds neither end of the launcher's link, so that
the link ends with the agent.
"""

from __future__ import annotations

import os
import pickle
import signal
from collections.abc import Callable
from typing import NamedTuple

from runtime.base import syscalls
from runtime.processes import spawn, zygote


class Will(NamedTuple):
    """What the guard does if the agent dies.

    It removes `job_dir`. Once no process of the job is left here, it calls `report` with the cause.
    """

    job_dir: str
    report: Callable[[str], None] | None = None


def leave_will(fd: int, will: Will) -> None:
    """Replace the will that the guard has. `fd` is a file in memory, since a will has keys."""
    os.pwrite(fd, pickle.dumps(will), 0)


def start_guarded() -> zygote.Started:
    """Go on as the child of a guard, which never returns from here; then start the first zygote.

    The result's `guard` is the descriptor for `leave_will`.
    """
    spawn.fill_standard_streams()
    will_fd = syscalls.memfd_create("will")
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # whatever the launching program has set
    signal.pthread_sigmask(signal.SIG_SETMASK, [spawn.KILL_AGENT_SIGNAL])
    agent = os.fork()
    if agent:
        code = 1
        try:
            exit = _wait_for(agent)
            code = exit.shell_code
            _clean_up(exit, will_fd)
        finally:
            os._exit(code)
    signal.pthread_sigmask(signal.SIG_SETMASK, [])
    return zygote.start_first()._replace(guard=will_fd)


def _wait_for(agent: int) -> spawn.ExitStatus:
    """Pass signals on to the agent until it ends."""
    passed_on = (signal.SIGTERM, *spawn.WARNING_SIGNALS)  # to Slurm we are the task
    for number in (signal.SIGINT, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)  # the agent's business
    for number in passed_on:
        signal.signal(number, lambda got, _: spawn.send_signal(agent, got))
    spawn.become_subreaper()
    signal.signal(spawn.KILL_AGENT_SIGNAL, lambda *_: spawn.send_signal(agent, signal.SIGKILL))
    signal.pthread_sigmask(signal.SIG_SETMASK, [])
    nothing = os.open(os.devnull, os.O_RDWR)
    for stream in (0, 1):
        os.dup2(nothing, stream)
    while True:
        pid, status = os.wait()
        if pid == agent:
            break
    for number in (spawn.KILL_AGENT_SIGNAL, *passed_on):
        signal.signal(number, signal.SIG_IGN)  # Another process may get the agent's id now.
    return spawn.ExitStatus.from_status(status)


def _clean_up(exit: spawn.ExitStatus, will_fd: int) -> None:
    survivors = spawn.kill_descendants()
    size = os.fstat(will_fd).st_size
    if not exit.shell_code or not size:
        return

    from runtime.processes.jobdir import remove_job_dir

    # What a longer will has left behind the end of this one is not read.
    will: Will = pickle.loads(os.pread(will_fd, size, 0))
    remove_job_dir(will.job_dir)
    if will.report is not None and not survivors:
        how = "was killed by" if exit.signal else "ended with"
        will.report(f"its agent {how} {exit.cause}")
