"""How the output of `faulthandler` is read."""

from __future__ import annotations

import faulthandler
from pathlib import Path

from runtime.agent.inspection.signal_stacks import parse_frames
from runtime.diagnosis.worker_state import StackFrame

ODD_FILE = '/däta/训练 "1", line 2 in 🙂.py'


def test_the_frames_of_one_thread_are_read_with_their_own_names(tmp_path: Path) -> None:
    source = "def prüfe():\n    dump(file, all_threads=False)\nprüfe()"
    with open(tmp_path / "stack", "w") as file:
        exec(compile(source, ODD_FILE, "exec"), {"dump": faulthandler.dump_traceback, "file": file})
    text = (tmp_path / "stack").read_text()
    expected = (StackFrame(ODD_FILE, 2, "prüfe"), StackFrame(ODD_FILE, 3, "<module>"))
    assert parse_frames(text)[:2] == expected
    # Nobody can tell which of two stacks is that of the thread that was asked.
    assert parse_frames(text + text) == ()
    assert parse_frames("") == ()
