"""Run the checks of a job so that one failure does not hide the others."""

import sys
import time
import traceback
from contextlib import contextmanager


@contextmanager
def reporting(name):
    """Print whether the block has passed. The test looks for these words."""
    began = time.monotonic()
    try:
        yield
    except Exception:
        print("FAILED", name, traceback.format_exc(), file=sys.stderr, flush=True)
    else:
        print(f"passed {name} in {time.monotonic() - began:.1f} s", flush=True)
