"""Keep the garbage collector from looking through torch and transformers again and again.

That takes a third of a short program's time, and finds nothing. Our zygote avoids it, but torchrun,
its ranks, and the programs that tests run with plain Python do not.

tox sets PYTHON_COLLECT_RARELY for `ci`, `oldest` and `newest`. Each Python there then imports this
module at its start. The README's tests, and those on Python 3.14, run without it.
"""

import atexit
import gc
import sys

_FULL_COLLECTION_THRESHOLD = 1000
"""Python's own is 10. Young objects are collected as usual, and `gc.collect()` still finds all."""


def _skip_last_collections() -> None:
    """Hide all objects from the collections with which the interpreter ends.

    Exit handlers still run, but the destructors of objects in cycles do not.
    """
    # Our workers end without those collections, and look for their open files among the objects.
    is_worker = "runtime.worker.main" in sys.modules
    if "torch" in sys.modules and not is_worker:
        gc.freeze()


young_threshold, middle_threshold, _ = gc.get_threshold()
gc.set_threshold(young_threshold, middle_threshold, _FULL_COLLECTION_THRESHOLD)
# The first handler to be registered runs last.
atexit.register(_skip_last_collections)
