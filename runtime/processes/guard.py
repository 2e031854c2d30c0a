"""The process above an agent, for the case that the agent is killed.

It waits for the agent, ends whatever of the job has outlived it, removes the job's folder, and exits with the agent's
code as a shell gives it. So a launcher need not adopt orphans, or tell them from its program's own children. The guard
holds neither end of the launcher's link, so that the link ends with the agent.
"""

from __future__ import annotations

import os
import signal
from contextlib import suppress

from runtime.processes import spawn, zygote


def start_guarded() -> zygote.Started:
    """Go on as the child of a guard, which never returns from here; then start the first zygote. The agent
    writes its job's folder to `.guard`."""
    spawn.fill_standard_streams()
    told, tell = os.pipe()
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # whatever the launching program has set
    signal.pthread_sigmask(signal.SIG_SETMASK, [spawn.END_AGENT])
    agent = os.fork()
    if agent:
        os.close(tell)
        try:
            _watch(agent, told)
        finally:
            os._exit(1)
    os.close(told)
    signal.pthread_sigmask(signal.SIG_SETMASK, [])
    return zygote.start_first()._replace(guard=tell)


def _watch(agent: int, told: int) -> None:
    for number in (signal.SIGINT, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)  # the agent's business
    for number in (signal.SIGTERM, *spawn.WARNING_SIGNALS):  # to Slurm we are the task
        signal.signal(number, lambda got, _: spawn.send_signal(agent, got))
    spawn.become_subreaper()
    signal.signal(spawn.END_AGENT, lambda *_: spawn.send_signal(agent, signal.SIGKILL))
    signal.pthread_sigmask(signal.SIG_SETMASK, [])
    nothing = os.open(os.devnull, os.O_RDWR)
    for stream in (0, 1):
        os.dup2(nothing, stream)
    while True:
        pid, status = os.wait()
        if pid == agent:
            break
    signal.signal(spawn.END_AGENT, signal.SIG_IGN)
    exit = spawn.Exit.from_status(status)
    spawn.kill_descendants()
    os.set_blocking(told, False)
    if exit.signal:
        from runtime.processes.jobdir import remove_job_dir

        with suppress(BlockingIOError):
            remove_job_dir(os.fsdecode(os.read(told, 4096)))
    os._exit(exit.shell_code)
