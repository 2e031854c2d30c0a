"""The morning after: failures, logs and charts in a real Chromium, and the way to go on."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.support.browser import Browser, open_browser, request
from tests.support.dashboard_command import assert_all_is_text, run_dashboard_command
from tests.support.dashboards import URL_NOTICE, read_url
from tests.support.job import Job
from tests.support.terminal import Terminal

pytestmark = pytest.mark.timeout(240)

OTHER_SCRIPTS = "日本\u3000語 a\xa0b می\u200cخواهم 👩\u200d🔬 <b>x</b>"
STDOUT = '.log[data-file="stdout.log"]'
STDERR = '.log[data-file="stderr.log"]'

PROGRAM = f"""
import os
import sys
import time

import runtime

worker = runtime.current_worker()
attempt = int(os.environ["TORCHELASTIC_RESTART_COUNT"])


def load_model():
    raise RuntimeError(f"cannot load Net:\\nsize mismatch in attempt {{attempt}}")


def wait_for(name):
    while not os.path.exists(name):
        time.sleep(0.05)


if attempt < 4:
    if os.environ["RANK"] == "1":
        print("before the crash", attempt)
        load_model()
    wait_for("nothing")

rank = int(os.environ["RANK"])
for epoch in range(3):
    for step in range(2000):
        spike = 50 if (epoch, step, rank) == (0, 777, 0) else 0
        worker.report(step, loss=9 - 3 * epoch - step / 1000 + rank + spike)
worker.report(2000, narrow=1234.56 + 0.3 * rank, norm=float("nan") if rank else 1.0)
if rank == 0:
    runtime.notify_checkpoint(1500, "/data/run-7")
    wait_for("nothing")

print({OTHER_SCRIPTS!r})
for number in range(30_000):
    print("line", number)
print("x" * 5000 + " the rest")
print("\\rbar 10%\\rbar 20%", end="", file=sys.stderr, flush=True)
wait_for("more")
print("\\rbar 100%", file=sys.stderr)
print("a late line")
for step in range(2001, 2400):
    worker.report(step, loss=1.5)
wait_for("fail")
print("the last words")
load_model()
"""


@pytest.fixture
def browser() -> Iterator[Browser]:
    with open_browser() as browser:
        yield browser


def check_failures(browser: Browser, count: int) -> None:
    browser.wait_until(lambda: len(browser.read(".failure")) == count, f"{count} failures")
    browser.wait_for_text(".failure:first-child", f"size mismatch in attempt {count - 1}")
    if not browser.read(".failure:last-child", "open")[0]:
        browser.click(".failure:last-child summary")
    browser.wait_for_text(".failure:last-child", "size mismatch in attempt 0")
    assert "in load_model" in browser.read(".failure:last-child .traceback")[0]
    with browser.resize(390, 600):
        browser.click(".failure:last-child .worker-link")
        browser.wait_for_text(STDOUT, "before the crash 0")
        browser.wait_until_in_view(f"{STDERR} .log-lines")
    browser.press("ESCAPE")


def check_address(browser: Browser) -> None:
    """Go back to the log that `check_failures` has closed, reload it, and go on."""
    browser.driver.back()
    browser.wait_for_text(STDOUT, "before the crash 0")
    browser.click("#log-attempt option:nth-child(3)")
    browser.driver.refresh()
    browser.wait_for_text(STDOUT, "before the crash 2")
    browser.driver.back()
    browser.wait_for_text(STDOUT, "before the crash 0")
    browser.driver.back()
    browser.wait_until(lambda: browser.read("#details", "hidden") == [True], "a closed panel")

    for attempt, words in (("99999", "has no attempt 99999"), ("x", "must be a whole number")):
        browser.driver.execute_script(f"location.hash = 'worker=default-1&attempt={attempt}'")
        browser.wait_for_text("#log-section", words)
        assert len(browser.read("#log-attempt option")) == 5
    browser.press("ESCAPE")


def check_charts(browser: Browser) -> None:
    """Check the legends, and what uPlot writes on its canvases."""
    browser.wait_for_text("#curves .problem", "default-1: NaN at step 2000")
    browser.wait_until(lambda: len(browser.read("#curves li")) == 6, "the lines of both ranks")
    loss, narrow, norm = (text.split() for text in browser.read(".chart-legend"))
    assert loss[::2] == ["default-0", "default-1"]
    assert narrow == ["default-0", "1,234.56", "default-1", "1,234.86"]
    assert norm == ["default-0", "1", "default-1", "NaN"]

    get_texts = browser.record_canvas_texts()
    browser.set_color_scheme("dark")
    labels = {"epoch 1", "epoch 2", "epoch 3", "58.22", "1.001", "1,234.56", "1,234.86"}
    browser.wait_until(lambda: labels <= get_texts(), "axes")
    browser.set_color_scheme("light")


def check_search(browser: Browser) -> None:
    browser.type(f"{STDOUT} input[type=search]", "LINE 1234")
    browser.wait_for_text(f"{STDOUT} mark", "line 1234")
    assert "line 1233\nline 1234\nline 1235" in browser.read(STDOUT)[0]
    browser.click(f"{STDOUT} .next")
    browser.wait_for_text(STDOUT, "line 12340\n")
    browser.type(f"{STDOUT} input[type=search]", "no such text")
    browser.wait_for_text(f"{STDOUT} .log-notice", "The log has no match.")
    assert browser.read(f"{STDOUT} mark") == []


def check_scrolling(browser: Browser) -> None:
    """Scroll from the log's end to its start, which is more than the page holds at once."""
    browser.click(f"{STDOUT} .end")

    def scroll_up() -> bool:
        browser.scroll(f"{STDOUT} .log-lines", 0)
        [text] = browser.read(f"{STDOUT} .log-lines", "textContent")
        numbers = list(map(int, re.findall(r"^line (\d+)$", text, re.MULTILINE)))
        assert numbers == list(range(numbers[0], numbers[-1] + 1))
        assert len(text) < 200_000
        return text.startswith(OTHER_SCRIPTS)

    browser.wait_until(scroll_up, "the first line")


def check_live_log(browser: Browser, job: Job) -> None:
    browser.click('.square[data-worker="default-1"]')
    browser.wait_for_text(STDOUT, "x" * 5000 + " the rest")
    browser.wait_for_text(STDERR, "bar 20%")
    browser.type(f"{STDERR} input[type=search]", "BAR 2")
    browser.wait_for_text(f"{STDERR} mark", "bar 2")
    browser.driver.refresh()
    browser.wait_for_text(f"{STDOUT} .log-state", "following the end")
    check_search(browser)
    check_scrolling(browser)
    browser.wait_for_text(f"{STDOUT} .log-state", "paused")

    browser.point_at(".chart .u-over")
    browser.wait_for_text(".readout", "of epoch 2")
    place = browser.read(".readout")[0]
    (job.cwd / "more").touch()
    bar_lines = f"{STDERR} .log-lines"
    browser.wait_until(lambda: browser.read(bar_lines, "textContent") == ["bar 100%\n"], "one bar")
    browser.wait_until(lambda: browser.read(".readout")[0] != place, "a redraw of the chart")
    assert "of epoch 2" in browser.read(".readout")[0], "the value under the pointer is kept"
    assert "a late line" not in browser.read(STDOUT)[0]
    browser.click(f"{STDOUT} .end")
    browser.wait_for_text(STDOUT, "a late line")
    browser.wait_for_text("#stack", "wait_for")


def check_commands(job: Job) -> None:
    terminal = Terminal(job)
    _, status, _ = terminal.run("status")
    _, why, _ = terminal.run("why")
    for screen in (job.err, status, why):
        assert "default-1: step 2399, loss=1.5, narrow=1234.9, norm=nan" in screen
        assert "default last committed step 1500 in /data/run-7" in screen
    document = terminal.json("status")
    assert [each["step"] for each in document["checkpoints"]] == [1500]
    assert "API_KEY" in document["variables"]
    assert f"folder     {job.cwd}\ncommand    {document['launch_command']}\n" in status

    # The command asks for the variable's value, which is stored nowhere.
    command = document["launch_command"].replace("--dashboard", "--dry-run")
    settings = {"shell": True, "cwd": job.cwd, "capture_output": True, "text": True}
    assert "-x API_KEY: not set here" in subprocess.run(command, **settings).stderr
    assert subprocess.run(command, env=os.environ | {"API_KEY": "1"}, **settings).returncode == 0
    paths = [*job.home.rglob("*"), *Path(document["log_dir"]).rglob("*")]
    files = [path for path in paths if path.is_file()]
    assert any(path.name == "endpoint.json" for path in files)
    assert not any(b"a-secret-value" in path.read_bytes() for path in files)

    assert "earlier lines are left out" in terminal.run("logs")[2]
    assert terminal.run("logs", "--lines", "all")[2] == ""


def test_a_job_that_fails_tells_its_whole_story(
    launch: Callable[..., Job], write: Callable[[str, str], Path], browser: Browser
) -> None:
    options = ("--dashboard", "-n", "2", "--max-restarts", "4", "-x", "API_KEY=a-secret-value")
    job = launch(*options, "--hang-timeout", "0", write("program.py", PROGRAM), "it's a word")
    job.wait_for_text(URL_NOTICE, timeout=60)
    browser.open(read_url(job.err))
    check_failures(browser, 4)
    check_address(browser)
    check_charts(browser)
    check_live_log(browser, job)
    assert_all_is_text(browser)

    # The open panel gets the end of the log before the launcher's server ends.
    with browser.hide_tab():
        (job.cwd / "fail").touch()
        assert job.wait() == 1, job.describe()
    assert "the last words" in browser.read(STDOUT)[0]
    assert "size mismatch in attempt 4" in browser.read(STDERR)[0]
    assert "size mismatch in attempt 4" in browser.read(".failure")[0]
    assert "asleep" not in browser.read("#stack")[0]
    assert "loss = 1.5" in browser.read("#details-facts")[0]
    job_id = browser.read("#job-facts")[0].split()[0]
    browser.wait_for_text("#log-problem", f"`peer-runtime dashboard {job_id}`")
    assert "This is the log as of" in browser.read("#log-problem")[0]
    browser.open("about:blank")
    browser.list_errors()

    check_commands(job)
    with run_dashboard_command(job, Terminal(job).json("status")["log_dir"]) as url:
        browser.open(url)
        browser.wait_for_text("#ending", "default last committed step 1500 in /data/run-7")
        assert "-x API_KEY --hang-timeout" in browser.read("#ending")[0]
        check_failures(browser, 5)
        assert_all_is_text(browser)


def test_each_attempt_of_a_python_below_a_shell_script_shows_its_exception(
    launch: Callable[..., Job], write: Callable[[str, str], Path]
) -> None:
    write("program.py", "raise KeyError('no such column')")
    script = write("run.sh", f"{sys.executable} program.py\nexit $?\n")
    job = launch("--max-restarts", "1", "--no-python", "bash", script)
    assert job.wait() == 1, job.describe()
    with run_dashboard_command(job) as url:
        failures = json.loads(request(f"{url}events.json").text)["data"]["failures"]
    assert [failure["attempt"] for failure in failures] == [0, 1]
    for failure in failures:
        assert "has failed: KeyError: 'no such column'" in failure["text"]
        assert failure["error"]["text"].endswith("KeyError: 'no such column'\n")
