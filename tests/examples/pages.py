"""Read the pages of the manual as files and steps that a test can run."""

import re
from typing import NamedTuple

from tests.support.job import ROOT

PATHS = [
    ROOT / "README.md",
    *sorted(ROOT.glob("docs/*.md")),
    ROOT / "docs/api/coordinator.md",
    ROOT / "docs/api/dataflow.md",
    ROOT / "docs/api/launching.md",
    ROOT / "docs/contributing/checkpoint-format.md",
]
PAGES = {path.name: path.read_text() for path in PATHS}
# What starts the Python of a page, where that is not `python`.
STARTERS = {"from-torchrun.md": "torchrun --standalone --nproc-per-node 2"}
# What the Python of a page must print. It runs last, so no `text` block can say that.
PRINTED_BY_PYTHON = {
    "README.md": "[default 0] ['hello from 0', 'hello from 1']",
    "from-torchrun.md": "losses: [1.0, 0.5]",
}


class Step(NamedTuple):
    """A script that runs blocks of the kind "bash" or "python", or a "text" that it must print."""

    kind: str
    text: str
    needed_gpus: int


def count_needed_gpus(code):
    return max(map(int, re.findall(r"[Nn]eeds (\d+) GPUs, or none", code)), default=0)


def list_blocks(page):
    """Return the kind and the text of each block of a page."""
    return re.findall(r"(?ms)^```(\w*)\n(.*?)^```", PAGES[page])


def walk_page(page, write):
    """Yield the steps of a page, and write each of its files when its turn has come."""
    program = ""
    for kind, code in list_blocks(page):
        file_name = re.match(r"# (\w+\.\w+)\n", code)
        if file_name:
            write(file_name[1], code)
        elif kind == "python":
            program += code
        elif kind == "bash" and "-m venv" in code:
            continue  # These blocks install, and one of them runs this test.
        elif kind in ("bash", "text"):
            yield Step(kind, code, count_needed_gpus(code))
    if program:
        # Without a handler, a warning would look like any other line.
        program = "import logging\nlogging.basicConfig()\n" + program
        command = f"{STARTERS.get(page, 'python')} {write('page.py', program)}"
        yield Step("python", command, count_needed_gpus(program))
        if page in PRINTED_BY_PYTHON:
            yield Step("text", PRINTED_BY_PYTHON[page], 0)


def find_fragment(page, words):
    [fragment] = [code for kind, code in list_blocks(page) if kind == "py" and words in code]
    return fragment
