"""Make the pseudo-terminals that workers print to when the launcher is on a terminal.

Libraries ask their output stream whether it is a terminal, and how wide. Only if it is one do they
use colours and redraw their progress bars. Each stream has its own, so that `stdout.log` and
`stderr.log` stay apart.
"""

from __future__ import annotations

import os
import termios
import tty
from typing import NamedTuple

PROMPT_ANSWERED = b"\x1b]peer-runtime;answered\x07"
"""A worker prints this escape sequence when the user has answered its prompt.

The user's Enter has ended the prompt's line on the launcher's terminal, but not in the stream.
"""


class TerminalSize(NamedTuple):
    """The size of a terminal, in characters."""

    columns: int = 80
    rows: int = 24


def can_redraw(fd: int) -> bool:
    """Return whether `fd` is a terminal that can move its cursor."""
    return os.isatty(fd) and os.environ.get("TERM") != "dumb"


def measure_terminal(fd: int) -> TerminalSize:
    """Return the size of the terminal `fd`, or the usual size if it does not tell."""
    try:
        columns, rows = os.get_terminal_size(fd)
    except OSError:
        return TerminalSize()
    return TerminalSize(columns, rows) if columns and rows else TerminalSize()


def open_pty(size: TerminalSize) -> tuple[int, int]:
    """Return the ends for reading and for writing of a new pseudo-terminal. Raise `OSError`."""
    read_fd, write_fd = os.openpty()
    tty.setraw(write_fd)  # Bytes pass unchanged, as through a pipe.
    resize_pty(read_fd, size)
    return read_fd, write_fd


def resize_pty(fd: int, size: TerminalSize) -> None:
    """Set the size that a pseudo-terminal reports."""
    termios.tcsetwinsize(fd, (size.rows, size.columns))
