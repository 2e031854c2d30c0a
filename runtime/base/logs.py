"""Write the package's own log records, one line each, with time, level and logger.

Only the loggers below "runtime" are configured, so the user's own logging stays as it is.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache, partial, wraps
from typing import TextIO

_ANSI_COLOUR_BY_LEVEL = {"DEBUG": "2", "WARNING": "33", "ERROR": "31", "CRITICAL": "1;31"}


@dataclass(frozen=True)
class LogSpec:
    """The lowest level that is logged: `level` in general, and `modules` for single loggers."""

    level: int = 30
    modules: tuple[tuple[str, int], ...] = ()


class LogLineFormatter(logging.Formatter):
    """A formatter for lines like "12:03:44.120 warning runtime.control.client: text"."""

    def __init__(self, *, colours: bool = False) -> None:
        super().__init__()
        self._colours = colours

    def format(self, record: logging.LogRecord) -> str:
        """Return the record as one line. Only a traceback takes more lines."""
        time = f"{self.formatTime(record, '%H:%M:%S')}.{int(record.msecs):03d}"
        level = record.levelname.lower()
        colour = _ANSI_COLOUR_BY_LEVEL.get(record.levelname) if self._colours else None
        if colour is not None:
            level = f"\x1b[{colour}m{level}\x1b[0m"
        message = "\\n".join(record.getMessage().splitlines())
        line = f"{time} {level} {record.name}: {message}"
        if record.exc_info:
            line += "\n" + self.formatException(record.exc_info)
        return line


class _PackageHandler(logging.Handler):
    """The package's log handler. Its class tells it apart from handlers that the user has added."""

    def __init__(self, write: Callable[[str], object]) -> None:
        super().__init__()
        self._write = write

    def emit(self, record: logging.LogRecord) -> None:
        try:
            self._write(self.format(record) + "\n")
        except Exception:  # noqa: BLE001 - a log record must never end a program
            self.handleError(record)


def configure_logging(spec: LogSpec, target: TextIO | Callable[[str], object]) -> None:
    """Write the package's log records to a stream, or give them to a function, line by line.

    Calling it again replaces what it did before.
    """
    package_logger = logging.getLogger("runtime")
    for handler in list(package_logger.handlers):
        if isinstance(handler, _PackageHandler):
            package_logger.removeHandler(handler)

    if callable(target):
        handler = _PackageHandler(target)
        is_terminal = False
    else:
        handler = _PackageHandler(partial(_write_and_flush, target))
        is_terminal = target.isatty()
    handler.setFormatter(LogLineFormatter(colours=is_terminal))
    package_logger.addHandler(handler)
    package_logger.propagate = False

    # Reset the levels that an earlier call has set. Skip the loggers that have none, since each
    # `setLevel` visits all loggers of the process.
    for name, logger in list(logging.Logger.manager.loggerDict.items()):
        if name.startswith("runtime.") and isinstance(logger, logging.Logger) and logger.level:
            logger.setLevel(logging.NOTSET)
    package_logger.setLevel(spec.level)
    for name, level in spec.modules:
        logging.getLogger(name).setLevel(level)


def _write_and_flush(stream: TextIO, text: str) -> None:
    stream.write(text)
    stream.flush()


@cache
def warn_once(logger: logging.Logger, text: str) -> None:
    """Log a warning, unless this process has logged the same one before."""
    logger.warning("%s", text)


def advisory[**P, T](check: Callable[P, T]) -> Callable[P, T | None]:
    """Make a function that serves only a warning return None instead of raising.

    Such a check looks at objects of the user and of libraries, which may behave in any way. Its
    failure must not end a program that would have run without it.
    """

    @wraps(check)
    def run_check(*args: P.args, **kwargs: P.kwargs) -> T | None:
        try:
            return check(*args, **kwargs)
        except Exception:
            logging.getLogger(__name__).debug("%s is skipped", check.__qualname__, exc_info=True)
            return None

    return run_check
