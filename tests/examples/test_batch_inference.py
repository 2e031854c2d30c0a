"""The manual's recipe for batch inference writes each row once, however its workers are killed."""

import json

from tests.examples.test_docs import list_blocks

# It runs the recipe unchanged, and kills the worker before a line that a seed chooses.
KILLER = """
import os
import random
import runpy
import signal
import sys
from pathlib import Path


def trace(frame, event, argument):
    global lines_left
    if frame.f_code.co_filename != "infer.py":
        return None
    if frame.f_code.co_name == "<module>" and "shard" in frame.f_globals:
        lines_left -= 1
        if lines_left == 0:
            os.kill(os.getpid(), signal.SIGKILL)
    return trace


rank = os.environ["RANK"]
with open(f"starts-{rank}", "a") as starts:
    starts.write("x")
life = len(Path(f"starts-{rank}").read_text())
# By the twelfth line, the first shard is written.
lines_left = random.Random(f"{rank} {life}").randint(12, 40) if life < 5 else -1
sys.settrace(trace)
runpy.run_path("infer.py", run_name="__main__")
"""


def test_each_row_is_written_once_through_kills_and_a_second_launch(write, shell):
    (recipe,) = [code for _, code in list_blocks("data.md") if code.startswith("# infer.py")]
    folder = write("infer.py", recipe).parent
    write("killer.py", KILLER)
    write("numbers.jsonl", "".join(f'{{"n": {n}}}\n' for n in range(500)))

    shell("! peer-runtime launch -n 2 --max-restarts 1 killer.py")
    early_files = {path: path.stat().st_ino for path in folder.glob("scores/*.jsonl")}
    assert 0 < len(early_files) < 63

    output = shell("peer-runtime launch -n 2 --max-restarts 8 killer.py")
    assert "SIGKILL" in output
    texts = [path.read_text() for path in sorted(folder.glob("scores/*.jsonl"))]
    rows = [json.loads(line) for line in "".join(texts).splitlines()]
    assert rows == [{"n": n, "square": n * n} for n in range(500)]
    assert {path: path.stat().st_ino for path in early_files} == early_files
    visible = [path for path in folder.glob("scores/*") if not path.name.startswith(".")]
    assert len(visible) == 63

    write("numbers-0.jsonl", '{"n": -1}\n')
    assert "the input has changed" in shell("python infer.py", code=1)
