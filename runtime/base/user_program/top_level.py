"""Carry a script's log level to the workers that get its code by value.

Such a worker does not run the script's top level. The script's seed is not carried over, since all
workers would then sample the same.
A user's pickle of a `JobSpec` may name `apply_and_return`, so that cannot move.
"""

from __future__ import annotations

import logging


def find_screen_log_level() -> int:
    """Return the lowest level of the log records that this process shows on the screen."""
    handlers = logging.root.handlers
    levels = [each.level for each in handlers if not isinstance(each, logging.FileHandler)]
    handler_level = min(levels, default=logging.WARNING)
    return max(logging.root.level, handler_level)


def apply_and_return[T](log_level: int, _is_seeded: bool, code: T) -> T:
    """Take over the state of the script. This runs in the worker, when `code` is unpickled.

    The second argument is unused, and stays because stored pickles pass it.
    """
    if log_level < logging.WARNING and logging.lastResort is not None:
        logging.root.setLevel(log_level)
        # Lower the level of logging's fallback handler instead of adding a handler. With a handler
        # on the root logger, the worker's own `basicConfig` would do nothing.
        logging.lastResort.setLevel(log_level)
    return code
