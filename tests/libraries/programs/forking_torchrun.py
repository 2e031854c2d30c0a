"""Run torchrun with these arguments, and let its ranks share the imports of the libraries."""

import gc
import importlib
import os
import signal
import sys

# Lightning reads the rank when it is imported, so only torchmetrics below it can be shared.
SHARED_MODULES = ("tests.libraries.shared_imports", "torchmetrics")
TORCHRUN_PID = os.getpid()
HANDLERS_AT_START = {
    number: signal.getsignal(number)
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT)
}


def drop_handlers_of_torchrun():
    """Give a forked rank the signal handlers of a new Python."""
    if os.getppid() == TORCHRUN_PID:
        for number, handler in HANDLERS_AT_START.items():
            signal.signal(number, handler)


gc.disable()  # It would look through all that is imported, again and again.
torchrun = importlib.import_module("torch.distributed.run")
for module in SHARED_MODULES:
    importlib.import_module(module)
gc.freeze()
gc.enable()

os.register_at_fork(after_in_child=drop_handlers_of_torchrun)
torchrun.main(["--start-method=fork", "--run-path", *sys.argv[1:]])
