"""The dashboard in a real Chromium: a job that hangs and then ends, and 512 simulated workers."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from urllib.parse import urljoin

import pytest
from prometheus_client.parser import text_string_to_metric_families

from runtime.dashboard.overview import JobSnapshot
from tests.support.browser import Browser, open_browser, request
from tests.support.dashboard_command import assert_all_is_text, run_dashboard_command
from tests.support.dashboards import URL_NOTICE, read_url
from tests.support.job import Job
from tests.support.simulated_job import make_large_snapshot, serve_snapshot

pytestmark = pytest.mark.timeout(240)

MARKUP = "<img src=x onerror=\"alert('x')\">"
ODD_NAME = f"{MARKUP}\n\x1b\u202e"
SHOWN_ODD_NAME = f"{MARKUP}\\n\\x1b\\u202e"

PROGRAM = f"""
import os
import time

import runtime

ODD_NAME = {ODD_NAME!r}


class Grader:
    @runtime.rpc
    def score(self, step):
        if step < 12:
            return step
        print({MARKUP!r}, "</div>\\x07\\x1b[31mred", flush=True)
        while not os.path.exists("enough"): time.sleep(0.5)  # <b>stuck</b>
        os._exit(3)


def train():
    queue = runtime.DataQueue("<i>samples</i>", is_master=True, size=8)
    queue.put(-1, version=0)
    queue.put(0, 1, 2, 3)
    queue.get(min_version=1)
    runtime.notify_checkpoint(7, ODD_NAME)
    for step in range(13):
        loss = 1 / (step + 1) if step < 9 else float("nan")
        runtime.current_worker().report(step=step, loss=loss, **{{ODD_NAME: step}})
        runtime.RoleGroup("grader")[0].call("score", step).result()
        time.sleep(0.5)
"""

JOB_FILE = """
[roles.trainer]
entry = "program:train"

[roles.grader]
entry = "program:Grader"
driver = false
"""


@pytest.fixture
def browser() -> Iterator[Browser]:
    with open_browser() as browser:
        yield browser


def check_hung_job(browser: Browser) -> None:
    """Check each part of the page, from the top."""
    browser.wait_for_text("#verdict h2", "Hang")
    assert browser.read("#job-name") == [MARKUP]
    assert browser.read("#verdict .worker-link") == ["grader-0"]
    assert "program.py:15 in score" in browser.read("#verdict .place")
    assert "# <b>stuck</b>" in browser.read("#verdict code")[0]
    labels = sorted(browser.read(".square", "ariaLabel"))
    assert labels[0] == "grader-0 · holds up others"
    assert labels[1].startswith("trainer-0 · waiting · step 12")
    assert sorted(browser.read(".square .sign")) == ["!", "⋯"], "colour is not the only sign"
    assert browser.read("#waits .worker-link") == ["trainer-0", "grader-0"]
    assert browser.read("#usage td:first-child") == ["trainer-0", "grader-0"]
    checkpoint, call = browser.read("#highlights dd")
    assert re.fullmatch(rf"trainer: step 7, .+ s ago, in {re.escape(SHOWN_ODD_NAME)}", checkpoint)
    assert call.startswith("grader-0: score() for ")
    browser.wait_for_text("#queues", "<i>samples</i>\n3 of 8")
    browser.wait_for_text("#queues", "1 of 5 items dropped")
    browser.wait_for_text("#curves .problem", "trainer-0: NaN at step 9")
    assert sorted(browser.read("#curves .names")) == [SHOWN_ODD_NAME, "loss"]
    assert len(browser.read("#curves canvas")) == 2
    browser.wait_for_text("#events .kind", "verdict")

    browser.click('.square[data-worker="grader-0"]')
    browser.wait_for_text("#stack", "# <b>stuck</b>")
    browser.wait_for_text("#log", f"{MARKUP} </div>")
    assert_all_is_text(browser)


def check_documents(url: str) -> None:
    """Check that strict parsers accept the JSON and the metrics of the hung job."""
    for name in ("overview", "events", "curves"):
        answer = json.loads(request(f"{url}{name}.json").text, parse_constant=pytest.fail)
        assert (bool(answer["data"]), answer["problem"]) == (True, "")
    assert "has no worker '../x'" in request(f"{url}log.json?worker=../x").text

    token = url.split("/")[-2]
    reply = request(urljoin(url, "/metrics"), headers={"Authorization": f"Bearer {token}"})
    samples = {family.name: family.samples for family in text_string_to_metric_families(reply.text)}
    reported = {each.labels["metric"]: each.value for each in samples["peer_runtime_reported"]}
    assert reported[SHOWN_ODD_NAME] == 12
    assert math.isnan(reported["loss"])
    assert samples["peer_runtime_job_info"][0].labels["name"] == MARKUP


def check_ended_job(browser: Browser) -> None:
    browser.wait_for_text("#verdict h2", "Failed")
    assert "exit code 3" in browser.read("#job-facts")[0]
    assert "grader-0 · failed" in browser.read(".square", "ariaLabel")
    browser.wait_for_text("#curves", SHOWN_ODD_NAME)
    browser.wait_for_text("#events", "grader-0 has failed")
    browser.click("#verdict .worker-link")
    browser.wait_for_text("#stack", "recorded")
    browser.wait_for_text("#log", MARKUP)
    assert_all_is_text(browser)


def test_a_hung_job_is_explained_and_can_still_be_read_after_its_end(
    launch: Callable[..., Job], write: Callable[[str, str], Path], browser: Browser
) -> None:
    write("program.py", PROGRAM)
    job_file = write("job.toml", JOB_FILE)
    job = launch("--dashboard", "--hang-timeout", "4", "--name", MARKUP, "--job", job_file)
    job.wait_for_text(URL_NOTICE, timeout=60)
    url = read_url(job.err)
    browser.open(url)
    check_hung_job(browser)
    check_documents(url)

    # The launcher's page gets the outcome though it is hidden, and says that its server has ended.
    with browser.hide_tab():
        (job.cwd / "enough").touch()
        assert job.wait() == 3, job.describe()
    job.assert_nothing_left()
    browser.wait_for_text("#verdict h2", "Failed")
    browser.wait_for_text("#events", "has failed")
    browser.wait_for_text("#freshness", "The dashboard's server does not answer")
    assert browser.read("#stale", "hidden") == [True]
    browser.open("about:blank")
    browser.list_errors()

    with run_dashboard_command(job) as url:
        browser.open(url)
        check_ended_job(browser)


def check_odd_workers(browser: Browser) -> None:
    assert "3.4 s..34 s\nhighest: rollout-80" in browser.read("#usage")[0]
    assert browser.read('.square:not([style*="--delay: 0%"])', "dataset")[0] == {
        "worker": "rollout-80",
        "condition": "running",
    }
    browser.click('#usage [data-worker="rollout-80"]')
    browser.wait_for_text("#details-facts", "34 s · the median of its role is 3.4 s")
    browser.click('.square[data-worker="trainer-10"]')
    browser.wait_for_text("#worker-curves .chart-legend", "trainer-10")
    browser.press("ESCAPE")


def check_zoom_and_scale(browser: Browser) -> None:
    """Zoom to a spike that is lower than the loss at the start, and whose worker has no line."""
    get_texts = browser.record_canvas_texts()
    browser.drag("#curves .u-over", 100)
    browser.point_at("#curves .reset-zoom")
    browser.wait_for_text("#curves .band-legend", "highest trainer-10 2 at step 4560")
    browser.wait_until(lambda: "2" in get_texts(), "the spike at the top of the axis")

    linear_texts = get_texts()
    browser.click("#curves .log-scale")
    browser.wait_until(lambda: get_texts() - linear_texts, "another middle of the axis")
    browser.click("#curves .reset-zoom")
    browser.wait_until(lambda: "4560" not in browser.read(".band-legend")[0], "the whole curve")


def check_keys_and_touches(browser: Browser) -> None:
    def is_zoomed() -> bool:
        return not browser.read("#curves .reset-zoom", "hidden")[0]

    def read_step() -> int:
        return int(browser.read("#curves .readout")[0].removeprefix("step "))

    browser.focus("#curves .log-scale")
    browser.press("TAB", "END", "ARROW_LEFT", "ARROW_LEFT")
    assert read_step() == 9072
    browser.press("+", "HOME", "ARROW_RIGHT")
    assert (is_zoomed(), read_step()) == (True, 16)
    browser.press("-")
    assert not is_zoomed()

    with browser.resize(390, 700):
        browser.wait_until(lambda: browser.read("#curves .uplot", "offsetWidth")[0] < 390, "a fit")
        browser.touch("#curves .u-over", (0.5, 0.5))
        browser.wait_until(lambda: 4400 < read_step() < 4700, "the value under the finger")
        browser.touch("#curves .u-over", (0.25, 0.5))
        browser.wait_until(is_zoomed, "the zoom of a drag")
        browser.touch("#curves .u-over", (0.05, 0.45), (0.95, 0.55))
        browser.wait_until(lambda: not is_zoomed(), "the zoom of a pinch")

        browser.click('.square[data-worker="trainer-3"]')
        browser.wait_for_text("#worker-curves .chart-legend", "trainer-3")
        for _ in range(12):
            browser.press("TAB")
            assert browser.read("#details :focus")
        browser.press("ESCAPE")
        assert browser.get_focused_worker() == "trainer-3"


def check_noise(browser: Browser, snapshot: JobSnapshot) -> None:
    """Let extremes come and go, while one of them has the focus."""

    def set_cpu(percent: float) -> None:
        for worker in snapshot.workers:
            worker.cpu_percent = percent if worker.rank == 1 else 0.0
        browser.wait_for_text("#usage", f"0 %..{percent} %")

    set_cpu(1)
    assert "trainer-1" not in browser.read("#usage .worker-link")
    browser.focus('#usage [data-worker="rollout-80"]')
    places = browser.read("section", "offsetTop")
    set_cpu(90)
    assert "trainer-1" in browser.read("#usage .worker-link")
    assert browser.read("section", "offsetTop") == places
    assert browser.get_focused_worker() == "rollout-80"


def test_512_workers_fit_the_page_and_are_reached_by_keyboard(browser: Browser) -> None:
    snapshot = make_large_snapshot()
    with serve_snapshot(snapshot) as url:
        browser.open(url)
        browser.wait_for_text("#events", "trainer-[0-383] have started")
        browser.wait_for_text("#verdict", "trainer-205")
        assert len(browser.read(".square")) == 512
        assert browser.read("#workers", "offsetHeight")[0] < 600
        assert browser.read("html", "scrollWidth") == browser.read("html", "clientWidth")
        assert len(browser.read(".gpu-bars .is-unknown")) == 2 * 8, "one host is silent"
        labels = browser.read('.square[data-worker="rollout-96"]', "ariaLabel")
        assert labels[0].endswith("GPU memory unknown · 'policy': version 9115, lag 5")
        assert len(browser.read("#usage tr, #highlights p")) < 15

        browser.press("TAB")
        assert browser.get_focused_worker() == "trainer-205", "the culprit comes first"
        browser.press("TAB", "ARROW_DOWN", "ARROW_RIGHT", "ENTER")
        assert browser.read("#details-name") == ["trainer-9"]
        browser.press("ESCAPE")
        assert browser.read("#details", "hidden") == [True]
        assert browser.get_focused_worker() == "trainer-9"
        browser.press("TAB")
        assert browser.read("#usage :focus"), "all squares are one stop"

        browser.wait_for_text("#loop-metrics", "rollout loop")
        assert "rollouts/play/oldest" not in browser.read("body")[0]
        browser.click("#loop-metrics summary")
        browser.wait_for_text("body", "rollouts/play/oldest")

        check_odd_workers(browser)
        check_zoom_and_scale(browser)
        check_keys_and_touches(browser)
        check_noise(browser, snapshot)

        colours = set()
        for scheme in ("light", "dark"):
            browser.set_color_scheme(scheme)
            script = "return getComputedStyle(document.body).backgroundColor"
            colours.add(browser.driver.execute_script(script))
        assert len(colours) == 2
        assert browser.list_errors() == []
        with pytest.raises(Exception, match="TrustedHTML"):
            browser.driver.execute_script("document.body.innerHTML = '<b>x</b>'")

    # The server has ended as that of a killed launcher does, without the job's outcome.
    browser.wait_for_text("#verdict h2", "No answer")
    assert "running" not in browser.read("#job-facts")[0] + browser.read("#legend")[0]
