"""Pass one file descriptor over a unix stream socket, attached to a byte of its own.

Opening another process's `/proc/PID/fd/N` would be simpler, but Linux refuses that between user
namespaces, and rootless containers give each rank its own.
"""

from __future__ import annotations

import array
import errno
import socket
import time

NO_DESCRIPTOR = b"."
"""The byte to send where the receiver expects a descriptor and there is none."""

_SEND_RETRY_INTERVAL_S = 0.05


def send(link: socket.socket, fd: int, timeout_s: float = 0.0) -> None:
    """Send a descriptor. Raise `OSError` if that fails.

    A user may have only `ulimit -n` descriptors in transit, over all processes. At that limit,
    wait up to `timeout_s` for others to arrive.
    """
    deadline = time.monotonic() + timeout_s
    rights = (socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array("i", [fd]))
    while True:
        try:
            link.sendmsg([NO_DESCRIPTOR], [rights], socket.MSG_NOSIGNAL)
            return
        except OSError as error:
            if error.errno != errno.ETOOMANYREFS or time.monotonic() >= deadline:
                raise
        time.sleep(_SEND_RETRY_INTERVAL_S)


def receive(link: socket.socket) -> int | None:
    """Receive a descriptor, which the caller must close. Raise `OSError` if that fails.

    Return None if none was sent, the link is closed, or this process has too many open files.
    """
    fds = array.array("i")
    # Call `recvmsg` directly, since `socket.recv_fds` ignores its flags.
    _, attached, _, _ = link.recvmsg(1, socket.CMSG_LEN(fds.itemsize), socket.MSG_CMSG_CLOEXEC)
    for _, _, data in attached:
        fds.frombytes(data)
    return fds[0] if fds else None
