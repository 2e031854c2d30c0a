"""`runtime.run` beside `asyncio.run`, and beside the handlers of a script."""

import subprocess
import sys

import pytest

ENDINGS = """
import asyncio, contextvars, os, signal, sys, time
import runtime

run = sys.modules[sys.argv[1]].run
variable = contextvars.ContextVar("variable")
kept = []
signal.signal(signal.SIGINT, signal.default_int_handler)
signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))

async def clean_up(name):
    await asyncio.sleep(0)
    cleaned.append(name)

async def serve():
    try:
        await asyncio.Event().wait()
    finally:
        await clean_up("task")

async def generate():
    try:
        yield
    finally:
        await clean_up("generator")

def work():
    time.sleep(0.05)
    cleaned.append("thread")

async def main(ending):
    assert variable.get() == ending
    variable.set("changed")
    loop = asyncio.get_running_loop()
    loop.add_signal_handler(signal.SIGUSR2, print)
    loop.run_in_executor(None, work)
    kept.extend([asyncio.create_task(serve()), generate()])
    await anext(kept[-1])
    try:
        if ending.startswith("SIG"):
            loop.call_soon(os.kill, os.getpid(), getattr(signal, ending))
            await asyncio.Event().wait()
        return int(ending)
    finally:
        await clean_up("main")

for ending in ("7", "error", "SIGINT", "SIGTERM", "8"):
    cleaned = []
    variable.set(ending)
    try:
        outcome = run(main(ending))
    except BaseException as error:
        outcome = type(error).__name__
    assert signal.getsignal(signal.SIGUSR2) == signal.SIG_DFL
    print(outcome, *sorted(cleaned))
"""


@pytest.mark.parametrize("module", ["asyncio", "runtime"])
def test_every_ending_cleans_up_as_under_asyncio(module):
    command = [sys.executable, "-W", "error", "-c", ENDINGS, module]
    ended = subprocess.run(command, capture_output=True, text=True)
    assert ended.stderr == ""
    outcomes = [7, "ValueError", "KeyboardInterrupt", "SystemExit", 8]
    assert ended.stdout.splitlines() == [f"{each} generator main task thread" for each in outcomes]


SCRIPT = """
import asyncio, os, signal, threading
import runtime

runtime.init()
me = runtime.RoleGroup("default")[0]
begun = asyncio.Event()
released = asyncio.Event()

@runtime.rpc
async def get_thread():
    return threading.current_thread().name

@runtime.rpc
async def outlive():
    begun.set()
    return await asyncio.create_task(released.wait())

@runtime.rpc
def use_asyncio():
    work = get_thread()
    try:
        asyncio.create_task(work)
    except RuntimeError:
        return runtime.run(work)

async def main():
    assert await me.call("get_thread") == "MainThread"
    assert await me.call("use_asyncio") == "MainThread"
    open_call = me.call("outlive")
    await begun.wait()
    return [open_call]

async def get_stopped():
    try:
        os.kill(os.getpid(), signal.SIGTERM)
        await asyncio.Event().wait()
    finally:
        print("cleaned up on", await me.call("get_thread"))

[open_call] = runtime.run(main())
released.set()
assert open_call.result()
try:
    runtime.run(get_stopped())
except SystemExit as stop:
    print("stopped with", stop.code)
"""


def test_handlers_share_the_loop_and_outlive_the_run(launch, write):
    job = launch("-n", "1", write("script.py", SCRIPT))
    job.wait()
    assert "cleaned up on MainThread" in job.out, job.describe()
    assert "stopped with 143" in job.out
