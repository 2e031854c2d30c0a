"""Run a command on a test host: `python enter.py PID CGROUP... -- COMMAND...`.

PID is the host's first process. Unlike `nsenter`, this passes signals on to the command, and the
command dies when this process is killed. So a test can treat it as if it were the command.
"""

import ctypes
import os
import signal
import sys

NAMESPACES = ("net", "uts", "ipc", "pid", "mnt")
FORWARDED_SIGNALS = ("SIGTERM", "SIGINT", "SIGHUP", "SIGQUIT", "SIGUSR1", "SIGUSR2")
PR_SET_PDEATHSIG = 1

libc = ctypes.CDLL(None, use_errno=True)


def join_host(pid: str, cgroups: list[str]) -> None:
    for cgroup in cgroups:
        with open(f"{cgroup}/cgroup.procs", "w") as members:
            members.write("0")  # 0 stands for the process that writes

    # Open all of them first: in the host's mount namespace, /proc has other pids.
    descriptors = [os.open(f"/proc/{pid}/ns/{kind}", os.O_RDONLY) for kind in NAMESPACES]
    for descriptor in descriptors:
        if libc.setns(descriptor, 0) != 0:
            raise OSError(ctypes.get_errno(), "setns failed")
        os.close(descriptor)


def become(command: list[str], cwd: str) -> None:
    libc.prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    os.chdir(cwd if os.path.isdir(cwd) else "/")
    try:
        os.execvp(command[0], command)
    except OSError as error:
        print(f"{command[0]}: {error.strerror}", file=sys.stderr, flush=True)
        os._exit(127)


def main() -> int:
    separator = sys.argv.index("--")
    pid, *cgroups = sys.argv[1:separator]
    cwd = os.getcwd()
    join_host(pid, cgroups)

    # A pid namespace takes in only the children of the process that joined it.
    child = os.fork()
    if child == 0:
        become(sys.argv[separator + 1 :], cwd)
    for name in FORWARDED_SIGNALS:
        signal.signal(signal.Signals[name], lambda number, _: os.kill(child, number))

    _, status = os.waitpid(child, 0)
    code = os.waitstatus_to_exitcode(status)
    # As a shell does, report death by a signal as 128 plus its number.
    return code if code >= 0 else 128 - code


if __name__ == "__main__":
    sys.exit(main())
