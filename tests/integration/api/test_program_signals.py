"""What a scheduler's signal does to a program that has started a job."""

import signal

import pytest

from tests.support.needs import need_root

AS_FIRST_PROCESS = "unshare --pid --fork --mount-proc python"

# The worker's save needs a file from the program, which writes that only after the signal.
TRAIN = """
    import time
    from pathlib import Path
    from runtime import current_worker

    current_worker().should_stop
    Path("training").touch()
    while not current_worker().should_stop:
        time.sleep(0.02)
    Path("saving").touch()
    while not Path("may-save").exists():
        time.sleep(0.02)
    print("has saved")
"""
PRELUDE = """
import asyncio, multiprocessing, os, signal, time
import runtime

job = runtime.JobBuilder().role("default").train("train.py").build()

def wait_for(name):
    while not os.path.exists(name):
        time.sleep(0.02)

def get_signal_while_training(number):
    wait_for("training")
    os.kill(os.getpid(), number)
    wait_for("saving")
    open("may-save", "w").close()
    time.sleep(600)
"""
START = "with runtime.start(job): get_signal_while_training(signal.SIGTERM)"
START_ASYNC = """
async def main():
    async with await runtime.start_async(job):
        await asyncio.to_thread(get_signal_while_training, signal.SIGUSR2)
asyncio.run(main())
"""


@pytest.fixture
def run(write, shell):
    def run(python, text, code):
        write("train.py", TRAIN)
        write("program.py", PRELUDE + text)
        return shell(f"{python} -u program.py || exit", code)

    return run


def test_a_containers_first_process_runs_on_until_its_job_has_saved(run):
    need_root()
    output = run(AS_FIRST_PROCESS, START, 128 + signal.SIGTERM)
    assert "has saved" in output
    assert "stopped by SIGTERM" in output


def test_an_async_program_runs_on_until_its_job_has_saved(run):
    assert "has saved" in run("python", START_ASYNC, 128 + signal.SIGUSR2)


OTHER_OWNERS_OF_SIGNALS = """
signal.signal(signal.SIGUSR1, lambda *_: print("earlier handler"))
with runtime.start(job) as run:
    found = signal.signal(signal.SIGUSR2, lambda *frame: (found(*frame), print("later handler")))
    wait_for("training")
    signal.raise_signal(signal.SIGUSR1)
    signal.raise_signal(signal.SIGUSR2)

    child = multiprocessing.get_context("fork").Process(target=time.sleep, args=[600])
    child.start()
    child.terminate()
    child.join()
    print("child", child.exitcode, "job", run.status().stage)
    open("may-save", "w").close()
print("has left the job")
signal.raise_signal(signal.SIGTERM)
"""


def test_own_handlers_children_and_a_program_without_a_job_are_left_alone(run):
    output = run("python", OTHER_OWNERS_OF_SIGNALS, 128 + signal.SIGTERM)
    for line in ("earlier handler", "later handler", "child -15 job running", "has left the job"):
        assert line in output


JOBS_THAT_END = """
def show(moment):
    numbers = (signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2)
    print(moment, sum(signal.getsignal(number) is not signal.SIG_DFL for number in numbers))

async def main():
    async with await runtime.start_async(job):
        show("in the async block")
    show("after the async block")

open("may-save", "w").close()
first = job.submit(blocking=False)
second = job.submit(blocking=False)
first.stop()
show("with one job left")
second.stop()
show("with no job left")
asyncio.run(main())
"""


def test_the_handler_is_removed_with_the_last_job(run):
    output = run("python", JOBS_THAT_END, 0)
    assert "with one job left 3" in output
    assert "with no job left 0" in output
    assert "in the async block 3" in output
    assert "after the async block 0" in output
