"""The code of the manual, page by page; `docs/contributing/README.md` has the rules."""

import re
import shlex

import pytest

from runtime.launcher.options import parse_options
from tests.support.job import ROOT

PAGES = {
    page.name: page.read_text() for page in [ROOT / "README.md", *sorted(ROOT.glob("docs/*.md"))]
}
ELSEWHERE = {"torchrun.md": "test_embedding.py"}


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "page",
    [
        name
        for name, text in PAGES.items()
        if re.search("```(python|bash)", text) and name not in ELSEWHERE
    ],
)
def test_the_page_runs_as_printed(page, write, shell):
    program = out = ""
    for kind, code in re.findall(r"(?ms)^```(\w*)\n(.*?)^```", PAGES[page]):
        if named := re.match(r"# (\w+\.\w+)\n", code):
            write(named[1], code)
        elif kind == "python":
            program += code
        elif (
            kind == "bash" and "-m venv" not in code
        ):  # those two install; one of them runs this test
            out = shell(f"trap 'peer-runtime stop --force > /dev/null' ERR\n{code}")
            assert ("Traceback" in out) == (page == "failures.md"), out
        elif kind == "text":
            for line in code.splitlines():
                assert re.search("(?m)^" + re.escape(line).replace("…", ".*") + "$", out), out
    shell(f"python {write('page.py', program)}")


def test_commands_for_other_hosts_have_options_that_exist():
    commands = re.findall(
        r"(?m)^(?:\$ |exec ).*?(?:peer-runtime launch|-m runtime\.launch) (.*)",
        "".join(PAGES.values()),
    )
    assert len(commands) > 8
    for command in commands:
        assert parse_options(shlex.split(command, comments=True), {}).entry
