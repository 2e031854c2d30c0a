"""The manual's loop saves at each event that ends a job, however the job was started."""

import os
import re
import shutil
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import psutil
import pytest

from runtime.processes.ports import PortChooser
from tests.support.needs import need
from tests.support.stopping_script import GANG, LOOP, PRELUDE, ROOT

DRIVER = """
group = runtime.WorkerGroup(runtime.VirtualCluster([1]), runtime.WorkerBuilder(Checkpoints))
checkpoints.save = lambda *args: group.run_all_workers_single_data("save", *args)
"""
SUBMIT = """
import sys, runtime
job = runtime.JobBuilder().no_setup_process_group().role("default").train("train.py").build()
sys.exit(job.submit())
"""

PYTHON = sys.executable
MPIRUN = ["mpirun", "--allow-run-as-root", "--oversubscribe", "-n", "2"]
WAYS = {
    "launcher": ([PYTHON, "-m", "runtime", "launch", "-n", "2", "train.py"], GANG),
    "submit": ([PYTHON, "submit.py"], ""),
    "worker groups": ([PYTHON, "train.py"], DRIVER),
    "plain Python": ([PYTHON, "train.py"], ""),
    "torchrun": (
        [PYTHON, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2", "train.py"],
        GANG,
    ),
    "mpirun": ([*MPIRUN, "--mca", "odls_base_sigkill_timeout", "6", PYTHON, "train.py"], GANG),
}
EXIT_CODES = {
    "SIGTERM": 143,
    "SIGTERM to one rank": 143,
    "SIGTERM to all": 143,
    "Ctrl-C": 130,
    "SIGUSR1 to all": 138,
    "SIGUSR2 to all": 140,
    "closed terminal": 129,
    "shutdown": 143,  # Or 129, if SIGHUP is handled first.
    "stop": 143,
    "killed launcher": -signal.SIGKILL,
}
OUR_LAUNCHERS_EVENTS = ("stop", "killed launcher")


def list_events(way):
    """Leave out what needs a launcher of ours, or would kill the only process with the loop."""
    if way in ("launcher", "submit"):
        return list(EXIT_CODES)
    events = [event for event in EXIT_CODES if event not in OUR_LAUNCHERS_EVENTS]
    return [*events, "stop"] if way == "worker groups" else events


def wait_until(condition):
    deadline = time.monotonic() + 120
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.05)


def run_job(folder, way, event):
    """Return the command's exit code and its output, once all that writes the output has ended."""
    command, setup = WAYS[way]
    folder.mkdir()
    (folder / "train.py").write_text(PRELUDE + setup + LOOP)
    (folder / "submit.py").write_text(SUBMIT)
    place = {"cwd": folder, "env": os.environ | {"HOME": str(folder), "PYTHONPATH": str(ROOT)}}
    streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    starter = psutil.Popen(command, start_new_session=True, text=True, **place, **streams)
    processes = [starter]
    try:
        last_rank = 1 if setup == GANG else 0
        wait_until(lambda: list(folder.glob(f"pid-*-{last_rank}")) or starter.poll() is not None)
        (pid_file,) = folder.glob(f"pid-*-{last_rank}")
        processes += starter.children(recursive=True)
        if event == "SIGTERM":
            starter.terminate()
        elif event == "SIGTERM to one rank":
            os.kill(int(pid_file.name.split("-")[1]), signal.SIGTERM)
        elif event.endswith("to all"):
            send_signal(processes, signal.Signals[event.split()[0]])
        elif event == "shutdown":
            # systemd sends SIGTERM and SIGHUP. Stop all first, so that none ends in between.
            for number in (signal.SIGSTOP, signal.SIGTERM, signal.SIGCONT, signal.SIGHUP):
                send_signal(processes, number)
        elif event == "closed terminal":
            os.killpg(starter.pid, signal.SIGHUP)
        elif event == "Ctrl-C":
            os.killpg(starter.pid, signal.SIGINT)
        elif event == "stop":
            subprocess.run([PYTHON, "-m", "runtime", "stop"], check=True, **place, **streams)
        else:
            starter.kill()
        output = starter.communicate(timeout=50)[0]
        wait_until(lambda: not any(map(is_running, processes)))
    finally:
        send_signal(processes, signal.SIGKILL)
    return starter.returncode, output


def send_signal(processes, number):
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            psutil.Process.send_signal(process, number)


def is_running(process):
    with suppress(psutil.NoSuchProcess):
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    return False


@pytest.mark.parametrize("way", WAYS)
def test_the_manuals_loop_saves_and_does_not_claim_to_have_finished(tmp_path, way):
    if way == "mpirun":
        need(shutil.which("mpirun"), "Open MPI's mpirun")
    events = list_events(way)
    folders = [tmp_path / str(number) for number in range(len(events))]
    with ThreadPoolExecutor(4) as executor:
        ends = list(executor.map(run_job, folders, [way] * len(events), events))

    for event, folder, (exit_code, output) in zip(events, folders, ends, strict=True):
        description = f"after {event}, with exit code {exit_code}:\n{output}"
        assert (folder / "saved").exists(), description
        # After these events, the process that shows the output may be gone.
        is_cut_off = event in ("killed launcher", "closed terminal", "shutdown")
        if way in ("torchrun", "mpirun"):
            # These choose their own exit code, and mpirun turns Ctrl-C into SIGTERM.
            assert exit_code != 0, description
            assert re.search("exits with 1..: it was stopped", output) or is_cut_off, description
        else:
            codes = [EXIT_CODES[event], 129] if event == "shutdown" else [EXIT_CODES[event]]
            # Python reports the end by a signal as its negative number.
            assert exit_code in codes or 128 - exit_code in codes, description
            assert re.search("stopped|KeyboardInterrupt", output) or is_cut_off, description


@pytest.mark.parametrize("command", ["$launch", "peer-runtime restart"], ids=["growth", "restart"])
def test_the_manuals_loop_saves_before_its_gang_starts_again(write, shell, command):
    # Only our launcher starts a gang again.
    write(
        "train.py", PRELUDE + 'import torch; torch.distributed.init_process_group("gloo")\n' + LOOP
    )
    meeting = f"--rdzv-endpoint=127.0.0.1:{PortChooser(None).choose()}"
    options = f"--nnodes=1:2 {meeting} --rdzv-conf=last_call_timeout=0"
    script = f"""
        shopt -s nullglob
        wait_for_attempt() {{
            until files=(pid-*-0); [ ${{#files[@]}} = $1 ]; do kill -0 $first; sleep 0.1; done
        }}
        launch="peer-runtime launch {options} --timeout=100 train.py"
        $launch & first=$!
        wait_for_attempt 1
        {command} &
        wait_for_attempt 2
        test -e saved
        kill $first
        wait $first || echo "code $?"
        wait
    """
    assert "code 143" in shell(script)


CHECK = """
import asyncio, os, signal, sys, threading, time
import runtime

def note(*_):
    print("handled")

def stop(worker):
    os.kill(os.getpid(), signal.SIGTERM)
    while not worker.should_stop:
        time.sleep(0.01)

def handler_before():
    signal.signal(signal.SIGTERM, note)
    stop(runtime.init())

def handler_between_checks():
    worker = runtime.init()
    assert not worker.should_stop
    signal.signal(signal.SIGTERM, note)
    stop(worker)

def handler_that_calls_ours():
    worker = runtime.init()
    event = worker.stop_event
    ours = signal.signal(signal.SIGTERM, lambda *args: (note(), ours(*args)))
    assert not worker.should_stop
    signal.raise_signal(signal.SIGTERM)
    event.wait()

def handler_that_exits_with_0():
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(note()))
    assert not runtime.init().should_stop
    signal.raise_signal(signal.SIGTERM)

def handler_of_an_event_loop():
    async def main():
        handled = asyncio.Event()
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, handled.set)
        worker = runtime.init()
        assert not worker.should_stop
        stop(worker)
        await handled.wait()
        note()
    asyncio.run(main())

def init_on_a_thread():
    def check():
        try:
            runtime.init().should_stop
        except runtime.MisuseError as error:
            assert "main thread" in str(error)
            note()
    thread = threading.Thread(target=check)
    thread.start()
    thread.join()
    assert not runtime.current_worker().should_stop
    stop(runtime.current_worker())

def no_check():
    signal.signal(signal.SIGTERM, note)
    runtime.init()
    signal.raise_signal(signal.SIGTERM)

globals()[sys.argv[1]]()
"""


@pytest.mark.parametrize("case", re.findall(r"^def (\w+)\(\)", CHECK, re.MULTILINE))
def test_a_check_sees_sigterm_and_the_programs_handler_runs_once(write, shell, case):
    write("train.py", CHECK)
    output = shell(f"python train.py {case} || exit", 0 if case == "no_check" else 143)
    assert output.count("handled") == 1


OWN_CTRL_C = """
import os, signal, sys, time
from pathlib import Path

rank = os.environ["RANK"]
signal.signal(signal.SIGINT, lambda *_: sys.exit(print(f"Ctrl-C in {rank}")))
if rank == "1":
    signal.signal(signal.SIGTERM, lambda *_: None)
Path(f"training-{rank}").touch()
time.sleep(600)
"""


def test_a_scripts_own_handler_of_ctrl_c_runs(write, shell):
    write("train.py", OWN_CTRL_C)
    script = """
        set -m
        peer-runtime launch -n 2 --preload none train.py &
        until [ -e training-0 -a -e training-1 ]; do sleep 0.1; done
        kill -INT $!
        wait $! || echo "code $?"
    """
    output = shell(script)
    assert "Ctrl-C in 0" in output
    assert "Ctrl-C in 1" in output
    assert "code 130" in output
