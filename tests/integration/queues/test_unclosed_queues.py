"""The job's end ends a queue whose producers have returned without `close()`."""

import pytest

PROGRAM = """
import contextlib, os, signal, threading, time
import runtime
from runtime import DataQueue

def fill():
    DataQueue("numbers").put(*range(5))

def fill_and_close():
    with DataQueue("numbers") as numbers:
        numbers.put(*range(5))

def own_the_last_queue():
    DataQueue("squares", is_master=True)
    fill_and_close()
    time.sleep(1)

def square():
    for number in DataQueue("numbers", is_master=True):
        DataQueue("squares").put(number * number)

def square_and_close():
    with DataQueue("squares") as squares:
        squares.put(*(number * number for number in DataQueue("numbers", is_master=True)))

def square_nothing():
    list(DataQueue("numbers", is_master=True))

def pass_on():
    squares = list(DataQueue("squares", is_master=True))
    DataQueue("copies").put(*squares)

def add(name="squares", is_master=True):
    total = sum(DataQueue(name, is_master))
    time.sleep(0.5)
    print("sum:", total)

def add_copies():
    add("copies")

def add_as_client():
    add(is_master=False)

def add_batches():
    squares = DataQueue("squares", is_master=True)
    total = 0
    try:
        while True:
            total += sum(squares.get(2))
    except runtime.Closed:
        print("sum:", total)

def add_in_a_thread():
    squares = DataQueue("squares", is_master=True)
    values = []

    def read():
        with contextlib.suppress(runtime.Closed):
            while True:
                values.extend(squares.get())

    thread = threading.Thread(target=read)
    thread.start()
    thread.join()
    time.sleep(1)
    print("sum:", sum(values))

def add_with_a_timeout():
    squares = DataQueue("squares", is_master=True)
    total = 0
    with contextlib.suppress(runtime.Closed):
        while True:
            total += sum(squares.get(timeout=600))
    print("sum:", total)

def poll_until_a_signal():
    stop = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stop.set())
    poll_until(stop.is_set)

def poll():
    poll_until(lambda: runtime.current_worker().should_stop)

def poll_until(should_stop):
    squares = DataQueue("squares", is_master=True)
    total = 0
    while not should_stop():
        try:
            total += sum(squares.get(timeout=0.1))
        except runtime.Timeout:
            pass
    print("sum:", total)

def add_beside_an_endless_program():
    threading.Thread(target=add, daemon=True).start()
    time.sleep(600)

def read_on_rank_0():
    import torch, torch.distributed as dist
    numbers = DataQueue("numbers", is_master=True) if dist.get_rank() == 0 else None
    while True:
        number = torch.tensor([0] if numbers is None else numbers.get())
        dist.broadcast(number, 0)
        print("got:", number.item())

def fail_at_once():
    list(DataQueue("squares", is_master=True))
    raise OSError("no space")

def fail_at_an_item():
    for square in DataQueue("squares", is_master=True):
        time.sleep(2)
        raise OSError("no space")

def get_killed():
    add()
    os.kill(os.getpid(), 9)

def hang():
    add()
    time.sleep(600)

def hang_after_numbers():
    add("numbers")
    time.sleep(600)
"""


@pytest.fixture
def launch_stages(write, shell):
    """Provide a function that runs a driver and services, and returns their output."""

    def launch_stages(stages, options="", exit_code=0, last_roles_keys=""):
        driver, *services = stages.split()
        roles = [f'[roles.driver]\nentry = "program:{driver}"\n']
        roles += [
            f'[roles.{name}]\nentry = "program:{name}"\ndriver = false\n' for name in services
        ]
        write("program.py", PROGRAM)
        write("job.toml", "".join(roles) + last_roles_keys)
        return shell(f"peer-runtime launch --timeout 50 {options} --job job.toml", exit_code)

    return launch_stages


@pytest.mark.parametrize(
    ("stages", "total"),
    [
        ("fill square pass_on add_copies", 30),
        ("fill_and_close square add_batches", 30),
        ("fill_and_close square_nothing add", 0),
        ("own_the_last_queue square add_as_client", 30),
        ("fill_and_close square add_in_a_thread", 30),
        ("fill_and_close square add_with_a_timeout", 30),
        ("fill_and_close square poll", 30),
        ("fill_and_close square poll_until_a_signal", 30),
        ("fill_and_close square add_beside_an_endless_program", 30),
    ],
)
def test_the_last_stage_writes_its_result(launch_stages, stages, total):
    output = launch_stages(stages)
    assert f"sum: {total}" in output
    assert "Traceback" not in output


def test_an_elastic_service_is_stopped_if_only_its_rank_0_reads(launch_stages):
    output = launch_stages("fill read_on_rank_0", last_roles_keys='kind = "elastic"\ntotal = 2\n')
    assert "got: 4" in output
    assert "Traceback" not in output


@pytest.mark.parametrize(("last_stage", "exit_code"), [("fail_at_once", 1), ("get_killed", 137)])
def test_a_last_stage_that_dies_after_its_loop_fails_the_job(launch_stages, last_stage, exit_code):
    launch_stages(f"fill_and_close square {last_stage}", exit_code=exit_code)


def test_a_reader_that_crashes_while_a_service_waits_for_it_fails_the_job(launch_stages):
    assert "no space" in launch_stages("fill_and_close square_and_close fail_at_an_item", "", 1)


@pytest.mark.parametrize("services", ["square hang", "hang_after_numbers"])
def test_a_last_stage_that_never_ends_is_reported(launch_stages, services):
    output = launch_stages(f"fill_and_close {services}", "--hang-timeout 2 --on-hang fail", 124)
    assert "--on-hang fail" in output
    assert "time.sleep(600)" in output
