"""Describe the state of this process. Import this first, since it also records what happens."""

import functools
import gc
import json
import os
import re
import signal
import sys
import threading
import traceback
import types
from collections import OrderedDict
from pathlib import Path

import torch

heap_searchers = set()
stack_readers = set()
torch_hooks = set()
thread_names = set()


def record_event(event, arguments):
    if event in ("gc.get_objects", "gc.get_referrers"):
        heap_searchers.add(sys._getframe(1).f_globals["__name__"])
    elif event == "sys._current_frames":
        frame = sys._getframe(1)
        if frame.f_globals["__name__"] != __name__:
            stack_readers.add(frame.f_globals["__name__"])


class RecordedHooks(OrderedDict):
    """One of torch's tables of global hooks. It also notes hooks that are removed again."""

    def __setitem__(self, key, hook):
        torch_hooks.add(repr(hook))
        super().__setitem__(key, hook)


def start_recording():
    def record_and_start(thread):
        thread_names.add(thread.name)
        start(thread)

    start = threading.Thread.start
    threading.Thread.start = record_and_start
    thread_names.update(thread.name for thread in threading.enumerate())
    sys.addaudithook(record_event)
    for module in (torch.nn.modules.module, sys.modules["torch.optim.optimizer"]):
        for name, hooks in list(vars(module).items()):
            if re.fullmatch(r"_global_\w+_hooks", name):
                setattr(module, name, RecordedHooks(hooks))


def is_ours(value):
    if type(value) is functools.partial:
        return is_ours(value.func)
    if type(value) is types.MethodType:
        return is_ours(value.__func__)
    if type(value) is types.FunctionType:
        return value.__globals__.get("__name__", "").startswith("runtime.")
    return str(type(value).__module__).startswith("runtime.")


def list_replaced_names():
    """Return the shortest name of each object of the runtime that another library now holds."""
    names_by_id = {}
    for module_name, module in sys.modules.copy().items():
        is_module = issubclass(type(module), types.ModuleType)
        if not is_module or module_name.partition(".")[0] == "runtime":
            continue
        for name, value in object.__getattribute__(module, "__dict__").copy().items():
            members = {name: value}
            if issubclass(type(value), type) and not str(value.__module__).startswith("runtime"):
                members = {f"{name}.{key}": member for key, member in vars(value).items()}
            for path, member in members.items():
                if is_ours(member):
                    names_by_id.setdefault(id(member), []).append(f"{module_name}.{path}")
    return [min(names, key=len) for names in names_by_id.values()]


def describe_signals():
    status = Path("/proc/self/status").read_text()
    masks = [int(mask, 16) for mask in re.findall(r"Sig(?:Ign|Cgt):\s*(\w+)", status)]
    states = {}
    for number in signal.valid_signals():
        name = getattr(number, "name", f"SIGRTMIN+{number - signal.SIGRTMIN}")
        is_in_masks = [mask >> (number - 1) & 1 for mask in masks]
        states[name] = [*is_in_masks, is_ours(signal.getsignal(number))]
    return states


def describe_settings():
    limits = Path("/proc/self/limits").read_text().splitlines()
    return {
        **dict(line.split("  ", 1) for line in limits),
        "oom_score_adj": Path("/proc/self/oom_score_adj").read_text(),
        "ps": Path("/proc/self/comm").read_text(),
        "os.nice": os.nice(0),
        "os.sched_setaffinity": sorted(os.sched_getaffinity(0)),
        "gc.disable": gc.isenabled(),
        "gc.freeze": gc.get_freeze_count() > 10_000,
        "gc.set_threshold": gc.get_threshold(),
        "sys.setswitchinterval": sys.getswitchinterval(),
        "sys.setrecursionlimit": sys.getrecursionlimit(),
        "sys.settrace": sys.gettrace() is not None,
        "sys.setprofile": sys.getprofile() is not None,
        "sys.warnoptions": sys.warnoptions,
        "torch.set_default_dtype": str(torch.get_default_dtype()),
        "torch.set_num_threads": torch.get_num_threads(),
    }


def list_hidden_threads():
    """Return the module whose function each thread runs that `threading` does not list."""
    owners = set()
    for innermost in sys._current_frames().values():
        modules = [frame.f_globals["__name__"] for frame, _ in traceback.walk_stack(innermost)]
        if modules[-1].endswith(".hidden_threads"):
            others = [
                each for each in modules if each.startswith("runtime.") and each != modules[-1]
            ]
            owners.update(others[-1:])
    return sorted(owners)


def describe(name):
    """Write `name`.json. Its "state" has the names that the manual uses as keys."""
    import_hooks = [type(finder).__name__ for finder in sys.meta_path if is_ours(finder)]
    threads = [re.sub(r"[-_]\d+$", "", thread) for thread in thread_names.copy()]
    additions = dict.fromkeys([*list_replaced_names(), *import_hooks, *threads], True)
    description = {
        "state": additions | describe_signals() | describe_settings() | dict(os.environ),
        "heap_searchers": sorted(heap_searchers),
        "stack_readers": sorted(stack_readers),
        "torch_hooks": sorted(torch_hooks),
        "hidden_threads": list_hidden_threads(),
        "descriptors": len(os.listdir("/proc/self/fd")),
    }
    Path(f"{name}.json").write_text(json.dumps(description))


start_recording()
if __name__ == "__main__":
    describe(sys.argv[1])
