"""Deal with a script's log level and dtype in workers that get its code by value.

Such a worker does not run the script's top level. The log level is carried over. The seed is not,
since all workers would then sample the same.
A user's pickle of a `JobSpec` may name `apply_and_return`, so that cannot move.
"""

from __future__ import annotations

import logging
import re
from typing import Any

from runtime.base.logs import advisory

inherited_settings: dict[str, Any] = {}
"""The settings of torch that this worker has taken over from the script."""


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


@advisory
def explain_inherited_dtype(error: BaseException) -> None:
    """Add to an error of torch about dtypes that the default is the script's, if that is so."""
    dtype = inherited_settings.get("set_default_dtype")
    if dtype and type(error) is RuntimeError and re.search(r"\bd?type\b", str(error)):
        error.add_note(
            f"This worker began with the launching script's default dtype, {dtype}. To undo that, "
            "call torch.set_default_dtype(torch.float32) first in its function or constructor."
        )
