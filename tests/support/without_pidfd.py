"""Run a command on which the kernel refuses pidfds: `python without_pidfd.py ENOSYS COMMAND...`.

An old kernel answers with ENOSYS, and a container's seccomp filter often with EPERM.
"""

import ctypes
import errno
import os
import struct
import sys

PIDFD_SEND_SIGNAL = 424
PIDFD_OPEN = 434

# These come from linux/filter.h, linux/seccomp.h and linux/prctl.h.
LOAD_CALL_NUMBER = 0x20
SKIP_IF_EQUAL = 0x15
RETURN = 0x06
ALLOW = 0x7FFF0000
FAIL_WITH_ERRNO = 0x00050000
PR_SET_NO_NEW_PRIVS = 38
PR_SET_SECCOMP = 22
SECCOMP_MODE_FILTER = 2


def refuse_pidfds(error_number):
    steps = [
        (LOAD_CALL_NUMBER, 0, 0, 0),
        (SKIP_IF_EQUAL, 2, 0, PIDFD_OPEN),
        (SKIP_IF_EQUAL, 1, 0, PIDFD_SEND_SIGNAL),
        (RETURN, 0, 0, ALLOW),
        (RETURN, 0, 0, FAIL_WITH_ERRNO | error_number),
    ]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in steps))
    program = struct.pack("HP", len(steps), ctypes.addressof(code))
    libc = ctypes.CDLL(None)
    assert libc.prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) == 0
    assert libc.prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, program, 0, 0) == 0


if __name__ == "__main__":
    error_name, *command = sys.argv[1:]
    refuse_pidfds(getattr(errno, error_name))
    os.execvp(command[0], command)
