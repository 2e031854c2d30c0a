"""List the files that may read bytecode, reference counts, the heap or the frames of other code.

Such code easily becomes a guess of what a program means. Let the program declare that instead.
"""

import re
from pathlib import Path

PACKAGE = Path(__file__).parents[2] / "runtime"

INTROSPECTION = re.compile(
    r"^\s*(import|from) dis\b|\bco_code\b|\bgetrefcount\b|_storage_Use_Count\b"
    r"|\bget_(objects|referrers|referents)\b"
    r"|\b(_getframe|currentframe|_current_frames|inspect\.stack)\b"
    r"|\b(walk_stack|extract_stack|f_back|f_locals|cr_frame|gi_frame|ag_frame)\b",
    re.MULTILINE,
)

OBSERVERS = {
    "worker/debugger/remote_pdb.py": "is the debugger",
    "worker/debugging.py": "starts the debugger in its caller's frame",
    "worker/exit_note.py": "reports the line that has called exit",
    "worker/finalization.py": "names the threads that delay an exit, and closes open files",
    "worker/signals.py": "leaves Ctrl-C to pdb while pdb runs",
    "worker/watcher/frames.py": "takes the stacks for hang reports",
    "worker/watcher/local_waits.py": "tells hang reports for what a thread waits",
    "worker/watcher/stacks.py": "finds the tasks of event loops for hang reports",
}
"""These files serve the debugger, the reports of hangs and errors, or a worker's exit."""

DECIDERS = {
    "base/private_names.py": "finds the trainer of a plug-in, which its library does not pass",
    "base/user_program/program.py": (
        "sees whether the script has returned, which Python tells no exit handler, and which "
        "variable of a notebook holds a worker group that a repeated cell replaces"
    ),
    "datasets/callers.py": "sees that a library's loader reads ahead, which no library declares",
    "integrations/training.py": "reads arguments that Trainer and Lightning pass to no callback",
    "plan/code/variables.py": "finds the globals that a function needs, as cloudpickle does",
    "processes/zygote.py": "refuses to fork with an open zmq context, of which zmq has no list",
    "weights/forward_passes.py": "keeps an update out of a forward pass that another thread runs",
    "weights/moved_models.py": "refuses a state dict whose model has moved to other memory",
    "weights/receive/loop_pause.py": "keeps an update from requests that have not called update",
}
"""These files can change what a program does. Remove entries from this list, and add none."""


def test_only_the_listed_files_look_into_the_running_program():
    found = {
        str(path.relative_to(PACKAGE))
        for path in PACKAGE.rglob("*.py")
        if INTROSPECTION.search(path.read_text())
    }
    assert found == OBSERVERS.keys() | DECIDERS.keys()
