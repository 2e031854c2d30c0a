"""Give tests of deep nesting the same stack on every machine.

From Python 3.14 on, the stack's size limits the depth, and many clusters give the main thread an
unlimited one.
"""

import threading
from concurrent.futures import ThreadPoolExecutor

_USUAL_STACK_BYTES = 8 << 20


def call_with_usual_stack(function, *args, **kwargs):
    """Call `function` on a thread whose stack has 8 MiB, and return its result."""
    previous_size = threading.stack_size(_USUAL_STACK_BYTES)
    try:
        with ThreadPoolExecutor(1) as thread:
            return thread.submit(function, *args, **kwargs).result()
    finally:
        threading.stack_size(previous_size)
