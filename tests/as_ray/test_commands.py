"""The commands and the dashboard show actors by their class and name, and select them by those."""

import signal
from collections.abc import Callable
from pathlib import Path

from tests.support.browser import open_browser
from tests.support.dashboard_command import assert_all_is_text, run_dashboard_command
from tests.support.job import Job
from tests.support.terminal import Terminal

MIB = 2**20
STUCK = "RolloutAndReferenceWorker.Worker_0_1.1-0"
HOLDER = "RolloutAndReferenceWorker._b_.2-0"
UNNAMED = "RolloutAndReferenceWorker.3-0"
PENDING = "no room yet for RolloutAndReferenceWorker.late.4"

PROGRAM = """
    import time
    import ray

    @ray.remote
    class RolloutAndReferenceWorker:
        def hold(self):
            self.value = ray.put(bytes(8 * 2**20))
            print("holding")

        def hang(self):
            print("hanging")
            time.sleep(600)

        def ask(self, other):
            ray.get(other.hang.remote())

    stuck = RolloutAndReferenceWorker.options(name="Worker_0:1").remote()
    holder = RolloutAndReferenceWorker.options(name="<b>").remote()
    unnamed = RolloutAndReferenceWorker.remote()
    pending = RolloutAndReferenceWorker.options(name="late", resources={"licence": 1}).remote()
    ray.get([holder.hold.remote(), stuck.__ray_ready__.remote(), unnamed.__ray_ready__.remote()])
    ray.get(unnamed.ask.remote(stuck))
"""


def check_status(terminal: Terminal) -> None:
    roles = terminal.json("status")["roles"]
    workers = {worker["name"]: worker for role in roles.values() for worker in role}
    aliases = {name: worker["alias"] for name, worker in workers.items()}
    assert aliases == {"driver-0": None, STUCK: "Worker_0:1", HOLDER: "<b>", UNNAMED: None}
    assert workers[HOLDER]["held_bytes"] // MIB == 8
    _, screen, _ = terminal.run("status")
    assert PENDING in screen
    assert [HOLDER, "<b>"] in [line.split()[:2] for line in screen.splitlines()]


def check_why(terminal: Terminal) -> None:
    _, screen, _ = terminal.run("why")
    assert UNNAMED in screen.splitlines(), "a long name is not cut off"
    text = " ".join(screen.split())
    assert "at program.py:15 in ask" in text
    assert f"waited for {STUCK}" in text
    assert PENDING in text


def check_stack(terminal: Terminal) -> None:
    def select(*names: str) -> set[str]:
        look = terminal.json("stack", *(f"--worker={name}" for name in names))
        return {worker["worker"] for worker in look["workers"]}

    assert select("<b>", UNNAMED, "Worker_0:1") == {HOLDER, UNNAMED, STUCK}
    assert select("<b>") == {HOLDER}
    code, _, message = terminal.run("stack", "--worker=late")
    assert code == 1
    assert PENDING in message


def check_page(job: Job) -> None:
    with run_dashboard_command(job) as url, open_browser() as browser:
        browser.open(url)
        browser.wait_for_text("#workers", "._b_.2 “<b>” 1 worker · holds 8.0 MiB")
        browser.wait_for_text("#verdict", PENDING)
        browser.click(f'.square[data-worker="{STUCK}"]')
        browser.wait_for_text("#details-facts", "Worker_0:1")
        browser.wait_for_text("#stack", "time.sleep(600)")
        assert_all_is_text(browser)


def test_actors_are_shown_and_selected_by_class_and_name(
    launch: Callable[..., Job], write: Callable[[str, str], Path]
) -> None:
    job = launch("--as-ray", "--hang-timeout=3", write("program.py", PROGRAM))
    job.wait_for_text("program.py:12 in hang", timeout=120)
    terminal = Terminal(job)
    check_status(terminal)
    check_why(terminal)
    check_stack(terminal)
    check_page(job)
    job.signal(signal.SIGINT)
    job.wait()

    # The logs outlive the job, and so must the means to select them.
    def read_logs(role: str) -> list[str]:
        _, lines, _ = terminal.run("logs", "--stdout", f"--role={role}")
        return sorted(line.partition("] ")[2] for line in lines.splitlines())

    assert read_logs("Worker_0:1") == ["hanging"]
    assert read_logs(HOLDER) == ["holding"]
    assert read_logs("RolloutAndReferenceWorker") == ["hanging", "holding"]
