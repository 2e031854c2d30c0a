"""Run torch's own torchrun so that it forks its ranks, which then share its imports.

    python -m tests.support.forking_torchrun [--preload MODULES] ARGUMENTS...

A forked rank runs its exit handlers, but its interpreter is not taken apart. So tests of how a rank
starts or ends use plain torchrun.
"""

import atexit
import gc
import importlib
import signal
import sys

HANDLERS_AT_START = {
    number: signal.getsignal(number)
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT)
}


def run_torchrun(arguments, preloads=()):
    gc.disable()  # It would look through all that is imported, again and again.
    torchrun = importlib.import_module("torch.distributed.run")
    for module in preloads:
        importlib.import_module(module)
    gc.freeze()
    gc.enable()
    run_script = torchrun.run_script_path

    def run_script_as_a_new_python(*command):
        for number, handler in HANDLERS_AT_START.items():
            signal.signal(number, handler)
        atexit._clear()
        try:
            run_script(*command)
        finally:
            atexit._run_exitfuncs()

    torchrun.run_script_path = run_script_as_a_new_python
    torchrun.main(["--start-method=fork", "--run-path", *arguments])


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["--preload", modules, *arguments]:
            run_torchrun(arguments, modules.split(","))
        case arguments:
            run_torchrun(arguments)
