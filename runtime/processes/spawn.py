"""The one door for starting and ending processes.

Every process of ours gets a session of its own, standard streams that were chosen for it and no other
descriptor. An agent is the *subreaper* of what it starts: whatever a worker forks and forgets becomes
the agent's child, so it can be found and ended; `descendants` lists nothing but our own. How a process
ended is seen in `watch.py`.

The launcher imports this first of all: no asyncio here.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from runtime.base import limits, syscalls
from runtime.processes.proctable import (
    ProcessInfo,
    is_resource_tracker,
    list_children,
    list_descendants,
    read_process,
)

ROOT = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
"""The folder that the package lies in."""
_PR_SET_PDEATHSIG = 1
_TRACKER = b"from multiprocessing.resource_tracker import main"
TRACKER_S = 1.0
_SHELLS = ("sh", "bash", "dash", "zsh", "ksh", "busybox")
_PR_SET_CHILD_SUBREAPER = 36
_WORKER_OOM_SCORE = 500
_TIE = f"""import _signal, ctypes, os, sys
ctypes.CDLL(None).prctl({_PR_SET_PDEATHSIG}, _signal.SIGKILL, 0, 0, 0)
_signal.signal(_signal.SIGPIPE, _signal.SIG_DFL)
try:
    if os.getppid() == int(sys.argv[1]):
        os.execvp(sys.argv[2], sys.argv[2:])
except OSError as error:
    print("cannot run", sys.argv[2], "here:", error.strerror, file=sys.stderr)
sys.exit(255)"""
"""Asks for the parent-death signal, then becomes the program. `preexec_fn` would be unsafe beside threads."""
WARNING_SIGNALS = (signal.SIGUSR1, signal.SIGUSR2)
"""With these a scheduler announces the end of a job (Slurm's `--signal`)."""
KILL_AGENT_SIGNAL = signal.SIGALRM
"""A guard that gets this signal kills its agent. Schedulers send the more usual ones to all processes of a job."""


class ExitStatus(NamedTuple):
    """How a process ended: `code` for an exit, `signal` (a number) for a death by signal."""

    code: int = 0
    signal: int = 0

    @property
    def cause(self) -> str:
        """In words: "exit 3", "SIGKILL"."""
        return name_signal(self.signal) if self.signal else f"exit {self.code}"

    @property
    def shell_code(self) -> int:
        """As a shell would give it: 128 + signal for a death by signal."""
        return 128 + self.signal if self.signal else self.code

    @classmethod
    def from_status(cls, status: int) -> ExitStatus:
        """From what `waitpid` gave."""
        if os.WIFSIGNALED(status):
            return cls(signal=os.WTERMSIG(status))
        return cls(code=os.WEXITSTATUS(status))


def name_signal(number: int) -> str:
    """ "SIGKILL" for 9; "signal 99" for one without a name."""
    try:
        return signal.Signals(number).name
    except ValueError:
        start, end = int(signal.SIGRTMIN), int(signal.SIGRTMAX)
        return f"SIGRTMIN+{number - start}" if start <= number <= end else f"signal {number}"


class StandardStreams(NamedTuple):
    """Descriptors that become standard input, output and error; None: /dev/null, ours, ours."""

    stdin: int | None = None
    stdout: int | None = None
    stderr: int | None = None


INHERIT = StandardStreams()


def explain_unsupported_system() -> str:
    """Why processes cannot be watched on this system; "" if they can."""
    try:
        os.close(syscalls.pidfd_open(os.getpid()))
    except OSError as error:
        return f"pidfd_open: {error.strerror}; Linux 5.3 or newer is needed, and a container must allow this system call"
    return ""


def fill_standard_streams() -> None:
    """Open /dev/null in place of those that are closed: else the next pipe would take their number."""
    while (fd := os.open(os.devnull, os.O_RDWR)) <= 2:
        os.set_inheritable(fd, True)
        if fd:
            setattr(sys, "stdout" if fd == 1 else "stderr", os.fdopen(fd, "w", closefd=False))
    os.close(fd)


def become_subreaper() -> None:
    """Orphans among our descendants become our children instead of init's."""
    syscalls.call_libc("prctl", _PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def die_with_parent(parent: int) -> bool:
    """SIGKILL for us when our parent dies. False when `parent` is not (or no longer) our parent."""
    syscalls.call_libc("prctl", _PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    return os.getppid() == parent


def offer_to_oom_killer() -> None:
    """Raise our own `oom_score_adj`, so that a worker is taken before its agent."""
    try:
        with open("/proc/self/oom_score_adj", "r+") as file:
            if int(file.read()) < _WORKER_OOM_SCORE:
                file.seek(0)
                file.write(str(_WORKER_OOM_SCORE))
    except OSError:  # no /proc, or not allowed: only a preference is lost
        pass


def make_bootstrap_code(module: str, *arguments: int, first: str | None = None) -> str:
    """Code for `python -c` that calls `module.main(*arguments)`, wherever the package is installed.

    `first` ("module:function") is called before `module` is imported; what it gives goes to `main`, too.
    The garbage collector is off meanwhile: it would take a tenth of the time, and find nothing.
    """
    # Ours takes the place of the empty entry that `-c` puts first, unless PYTHONSAFEPATH is set.
    code = f"import gc, sys; gc.disable(); sys.path[: sys.path[0] == str()] = [{ROOT!r}]; "
    given = [str(argument) for argument in arguments]
    if first is not None:
        where, _, name = first.partition(":")
        code += f"from {where} import {name}; first = {name}(); "
        given.append("first")
    return f"{code}from {module} import main; gc.freeze(); gc.enable(); main({', '.join(given)})"


def start(
    argv: Sequence[str],
    *,
    env: Mapping[str, str] | None = None,
    streams: StandardStreams = INHERIT,
    pass_fds: Sequence[int] = (),
    tied: bool = False,
) -> int:
    """Start a program in a session of its own and give its pid, which the caller must wait for. `tied`: it is killed
    when the calling thread ends.

    Raises `OSError` (with the program's name) when it cannot be started.
    """
    if tied:
        argv = [sys.executable, "-ISc", _TIE, str(os.getpid()), *argv]
    process = subprocess.Popen(
        argv,
        env=None if env is None else dict(env),
        stdin=subprocess.DEVNULL if streams.stdin is None else streams.stdin,
        stdout=streams.stdout,
        stderr=streams.stderr,
        pass_fds=pass_fds,
        close_fds=True,
        start_new_session=True,
    )
    process.returncode = 0  # ours to wait for from here on: Popen must neither poll nor warn
    return process.pid


ADOPTING_AGENT_CODE = make_bootstrap_code("runtime.agent.process")
"""The code that an interpreter runs as an agent of workers that somebody else has started: it needs no fork server."""


def make_agent_code(patience_s: int = 0) -> str:
    """The code of any other agent, with its guard and its first fork server. It waits so many seconds for its job (0: for ever)."""
    return make_bootstrap_code(
        "runtime.agent.process", patience_s, first="runtime.processes.reaper:start_guarded"
    )


class LocalAgent(NamedTuple):
    """A started agent: its guard's process and our ends of its pipes."""

    pid: int
    read_fd: int
    write_fd: int

    def discard(self) -> None:
        """It is not needed after all: kill it, and wait the moment that this takes."""
        send_signal(self.pid, KILL_AGENT_SIGNAL)
        os.waitpid(self.pid, 0)
        os.close(self.read_fd)
        os.close(self.write_fd)


def start_agent(
    code: str = "", stderr: int | None = None, pass_fds: Sequence[int] = ()
) -> LocalAgent:
    """Start an agent on this host, which reads frames from its standard input, the first of them its
    assignment, and writes frames to its standard output. `stderr`: for it and its fork servers; None: ours.
    Raises `OSError`."""
    down_read, down_write = os.pipe()
    up_read, up_write = os.pipe()
    try:
        pid = start(
            [sys.executable, "-c", code or make_agent_code()],
            streams=StandardStreams(down_read, up_write, stderr),
            pass_fds=pass_fds,
        )
    except OSError:
        os.close(down_write)
        os.close(up_read)
        raise
    finally:
        os.close(down_read)
        os.close(up_write)
    return LocalAgent(pid, up_read, down_write)


def send_signal(pid: int, number: int) -> None:
    """Signal a process; one that is gone already, or has become another user's, is fine."""
    try:
        os.kill(pid, number)
    except (ProcessLookupError, PermissionError):
        pass


def ask_to_stop(pid: int, number: int = signal.SIGTERM) -> list[ProcessInfo]:
    """Send a process the signal `number` if it has a handler for that, else SIGTERM.

    A shell passes no signal on, so its programs are asked, too. Gives all that were asked."""
    info, inner = read_process(pid), []
    try:
        with open(f"/proc/{pid}/status", "rb") as file:
            caught = int(file.read().partition(b"SigCgt:")[2].partition(b"\n")[0] or b"0", 16)
        if os.path.basename(os.readlink(f"/proc/{pid}/exe")) in _SHELLS:
            inner = list_children(pid)
        os.kill(pid, number if caught >> (number - 1) & 1 else signal.SIGTERM)
        os.kill(pid, signal.SIGCONT)  # a stopped one could not heed it
    except OSError:  # it has ended, or does not let us look
        send_signal(pid, signal.SIGTERM)
    asked = [info] if info else []
    for child in inner:
        asked += ask_to_stop(child, number)
    return asked


def reap_orphans(known: Iterable[int] = ()) -> None:
    """Collect ended children that nobody watches (orphans that became ours)."""
    watched = set(known)
    try:
        own_children = list_children(os.getpid())
    except OSError as error:
        if limits.is_reached(error):
            return  # They can wait for the next time.
        raise
    for pid in own_children:
        if pid in watched:
            continue
        try:
            os.waitpid(pid, os.WNOHANG)
        except ChildProcessError:
            pass


def kill_session(session: int) -> None:
    """SIGKILL for every descendant of ours that belongs to `session`, but for resource trackers."""
    for info in list_descendants():
        if info.session == session and not is_resource_tracker(info.pid):
            send_signal(info.pid, signal.SIGKILL)


def kill_descendants(timeout: float = 3.0) -> list[ProcessInfo]:
    """SIGKILL for everything below us until nothing is left, for at most `timeout` seconds (blocking).

    Gives what is still there: processes in an uninterruptible wait, for the log.
    """
    start = time.monotonic()
    while left := list_descendants():
        waited = time.monotonic() - start
        for info in left:
            if waited > TRACKER_S or not is_resource_tracker(info.pid):
                send_signal(info.pid, signal.SIGKILL)
        reap_orphans()
        if waited > timeout:
            return left
        time.sleep(0.002)
    reap_orphans()
    return []
