"""Deal with a script's log level, seed and dtype in workers that get its code by value.

Such a worker does not run the script's top level. The log level is carried over. The seed is not,
since all workers would then sample the same, so a worker that draws without one says so.
A user's pickle of a `JobSpec` may name `apply_and_return`, so that cannot move.
"""

from __future__ import annotations

import logging
import re
from typing import Any, TypeVar

from runtime.base import ranks
from runtime.base.imports import get_imported
from runtime.base.logs import advisory, warn_once

T = TypeVar("T")

log = logging.getLogger(__name__)

_is_script_seeded = False
inherited_settings: dict[str, Any] = {}
"""The settings of torch that this worker has taken over from the script."""


def find_screen_log_level() -> int:
    """Return the lowest level of the log records that this process shows on the screen."""
    handlers = logging.root.handlers
    levels = [each.level for each in handlers if not isinstance(each, logging.FileHandler)]
    handler_level = min(levels, default=logging.WARNING)
    return max(logging.root.level, handler_level)


def is_torch_seeded() -> bool:
    """Return whether this process has chosen torch's seed."""
    torch = get_imported("torch")
    # torch's own seed has 64 random bits. A program's fits into 32, since numpy takes no more.
    return torch is not None and torch.initial_seed() < 2**32


def apply_and_return(log_level: int, is_seeded: bool, code: T) -> T:
    """Take over the state of the script. This runs in the worker, when `code` is unpickled."""
    global _is_script_seeded
    _is_script_seeded = is_seeded
    if log_level < logging.WARNING and logging.lastResort is not None:
        logging.root.setLevel(log_level)
        # A handler of ours on the root would make the worker's own `basicConfig` do nothing.
        logging.lastResort.setLevel(log_level)
    return code


@advisory
def warn_of_unseeded_draws() -> None:
    """Warn if the script has seeded torch, while this worker has drawn numbers without a seed."""
    torch = get_imported("torch")
    if not _is_script_seeded or torch is None or is_torch_seeded():
        return
    # The other ranks run the same code, and would only repeat the line.
    if ranks.get_rank() == 0 and _has_drawn(torch):
        warn_once(
            log,
            "this worker has drawn unseeded random numbers, since the launching script's seed "
            "does not reach it: seed torch, numpy and random in its constructor or function. "
            "Add the rank to the seed if the workers must sample differently",
        )


@advisory
def explain_inherited_dtype(error: BaseException) -> None:
    """Add to an error of torch about dtypes that the default is the script's, if that is so."""
    dtype = inherited_settings.get("set_default_dtype")
    if dtype and type(error) is RuntimeError and re.search(r"\bd?type\b", str(error)):
        error.add_note(
            f"This worker began with the launching script's default dtype, {dtype}. To undo that, "
            "call torch.set_default_dtype(torch.float32) first in its function or constructor."
        )


def _has_drawn(torch: Any) -> bool:
    # There are no such generators until CUDA has started, and reading them does not touch a GPU.
    if any(generator.get_offset() for generator in torch.cuda.default_generators):
        return True
    unused = torch.Generator().manual_seed(torch.initial_seed())
    return not torch.equal(unused.get_state(), torch.get_rng_state())
