"""The code of the manual, page by page; `docs/contributing/README.md` has the rules."""

import re
import shlex

import pytest

from runtime.launcher.options import parse_options
from tests.support.gpus import export_standin
from tests.support.job import ROOT

PAGES = {
    page.name: page.read_text() for page in [ROOT / "README.md", *sorted(ROOT.glob("docs/*.md"))]
}
RUNNABLE = [name for name, text in PAGES.items() if re.search("```(python|bash)", text)]
# What starts the Python of a page, where that is not `python`.
STARTERS = {"torchrun.md": "torchrun --standalone --nproc-per-node 2"}
REFUSAL = r"not enough devices for role|ResourceInsufficientError: .*GPU"


class Machine:
    """Runs blocks of the manual with so many stand-in GPUs. With none, torch is left as it is."""

    def __init__(self, shell, gpus):
        self.shell = shell
        self.gpus = gpus
        self.prelude = "trap 'peer-runtime stop --force > /dev/null || true' ERR\n"
        if gpus > 0:
            self.prelude += export_standin(gpus)

    def is_too_small_for(self, code):
        needs = [int(count) for count in re.findall(r"[Nn]eeds (\d+) GPUs, or none", code)]
        return 0 < self.gpus < max(needs, default=0)

    def run(self, script):
        return self.shell(self.prelude + script)

    def assert_refuses(self, script, exit_code):
        output = self.shell(self.prelude + script, code=exit_code)
        assert re.search(REFUSAL, output), output


def assert_printed(text, output):
    for line in text.splitlines():
        pattern = re.escape(line).replace("…", ".*")
        assert re.search(f"(?m)^{pattern}$", output), output


@pytest.mark.timeout(600)
@pytest.mark.parametrize("gpus", [0, 1, 2, 8], ids=lambda count: f"{count}-gpus")
@pytest.mark.parametrize("page", RUNNABLE)
def test_the_page_runs_as_printed(page, gpus, write, shell):
    machine = Machine(shell, gpus)
    program = ""
    output = ""
    was_refused = False
    for kind, code in re.findall(r"(?ms)^```(\w*)\n(.*?)^```", PAGES[page]):
        file_name = re.match(r"# (\w+\.\w+)\n", code)
        if file_name:
            write(file_name[1], code)
        elif kind == "python":
            program += code
        elif kind == "bash" and "-m venv" in code:
            continue  # These blocks install, and one of them runs this test.
        elif kind == "bash":
            was_refused = machine.is_too_small_for(code)
            if was_refused:
                machine.assert_refuses(code, exit_code=2)
            else:
                output = machine.run(code)
                assert ("Traceback" in output) == (page == "failures.md"), output
        elif kind == "text" and not was_refused:
            assert_printed(code, output)

    if program:
        command = f"{STARTERS.get(page, 'python')} {write('page.py', program)}"
        if machine.is_too_small_for(program):
            machine.assert_refuses(command, exit_code=1)
        else:
            machine.run(command)


def test_commands_for_other_hosts_have_options_that_exist():
    commands = re.findall(
        r"(?m)^(?:\$ |exec ).*?(?:peer-runtime launch|-m runtime\.launch) (.*)",
        "".join(PAGES.values()),
    )
    assert len(commands) > 8
    for command in commands:
        assert parse_options(shlex.split(command, comments=True), {}).entry
