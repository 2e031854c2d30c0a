"""Rows reach their reader, or the job fails: when producers end, crash or come late."""

import os
import subprocess
import sys

import pytest

PROGRAM = """
import asyncio, glob, os, threading, time
import runtime
from runtime import DataQueue

def is_first_run():
    return not runtime.current_worker().actor_info.restart_count

def get_rank():
    return runtime.current_worker().actor_info.rank

def read():
    print("rows:", len(set(DataQueue("rows", is_master=True))))

def read_and_meet():
    read()
    runtime.barrier("done", role="*")

def write_slowly():
    rows = []
    for row in DataQueue("rows", is_master=True):
        time.sleep(0.03)
        rows.append(row)
    time.sleep(0.3)
    print("rows:", len(rows))

def write_after_a_key():
    if get_rank() == 0:
        rows = list(DataQueue("rows", is_master=True))
        next(runtime.kv.watch("merged"))
        print("rows:", len(rows))
    else:
        next(runtime.kv.watch("closed"))
        time.sleep(0.5)
        runtime.kv.put("merged", True)

def write_beside_a_waiting_task():
    async def write():
        queue = DataQueue("rows", is_master=True)
        waiting = asyncio.create_task(queue.get_async(21, min_size=21))
        rows = await queue.get_async(20, min_size=20)
        await asyncio.sleep(0.3)
        print("rows:", len(rows))
        waiting.cancel()

    asyncio.run(write())

class WriterInTask:
    async def setup(self):
        self.task = asyncio.create_task(self.write())

    async def write(self):
        rows = [row async for row in DataQueue("rows", is_master=True)]
        await asyncio.sleep(0.3)
        print("rows:", len(rows))

    @runtime.rpc
    async def ping(self):
        pass

class WriterInThread(WriterInTask):
    def setup(self):
        threading.Thread(target=write_slowly, daemon=True).start()

class WriterAfterToThread(WriterInTask):
    async def write(self):
        self.heartbeat = asyncio.create_task(asyncio.sleep(600))
        [rows] = await asyncio.gather(asyncio.to_thread(list, DataQueue("rows", is_master=True)))
        await asyncio.sleep(0.3)
        print("rows:", len(rows))

class WriterBeforeAnotherReader(WriterInTask):
    async def write(self):
        queue = DataQueue("rows", is_master=True)
        rows = await queue.get_async(19, min_size=19)
        rows += await asyncio.create_task(self.read(queue))
        await asyncio.sleep(0.3)
        print("rows:", len(rows))

    async def read(self, queue):
        return await queue.get_async()

def write_while_another_queue_is_awaited():
    async def write():
        waiting = asyncio.create_task(DataQueue("logs", is_master=True).get_async())
        await WriterInTask().write()
        waiting.cancel()

    asyncio.run(write())

def go_on_to_another_queue():
    async def serve():
        await WriterInTask().write()
        await DataQueue("logs", is_master=True).get_async()

    asyncio.run(serve())

def read_through_a_kill():
    queue = DataQueue("rows", is_master=True)
    if is_first_run():
        queue.get(lease=True)
        next(runtime.kv.watch("closed"))
        os.kill(os.getpid(), 9)
    print("rows:", len(set(queue)))

def raise_once_in_a_loop():
    for row in DataQueue("rows", is_master=True):
        if row == 10 and is_first_run():
            raise RuntimeError("out of memory")
        open(f"row-{row}", "w").close()
    print("rows:", len(glob.glob("row-*")))

def take_long_for_the_last_row():
    for row in DataQueue("rows", is_master=True):
        time.sleep(3 * (row == 19))
    time.sleep(0.3)
    print("rows:", row + 1)

def take_long_between_two_gets():
    queue = DataQueue("rows", is_master=True)
    rows = queue.get()
    time.sleep(3)
    print("rows:", len(rows + queue.get(19, min_size=19)))

def take_long_after_the_last_row():
    rows = list(DataQueue("rows", is_master=True))
    time.sleep(3)
    print("rows:", len(rows))

def kill_the_owner_after_its_return():
    rows = []
    for row in DataQueue("rows"):
        if len(rows) == 5:
            time.sleep(1)
            os.kill(runtime.kv.get("owner"), 9)
        rows.append(row)
    time.sleep(0.3)
    print("rows:", len(set(rows)))

def write_after_the_owner_has_left():
    rows = DataQueue("rows").get(20, min_size=20)
    time.sleep(1)
    print("rows:", len(rows))

def own_or_fill():
    if get_rank() == 0:
        never_read()
    else:
        fill()

def fill_with_rank_0_as_the_owner():
    with DataQueue("rows", is_master=get_rank() == 0) as queue:
        if get_rank() == 0:
            queue.put(0)
            runtime.kv.put("owner", os.getpid())
        else:
            next(runtime.kv.watch("owner"))
            queue.put(*range(1, 20))

def give_up_after_one_row():
    DataQueue("rows", is_master=True).get()
    DataQueue("others", is_master=True).get()

def never_read():
    DataQueue("rows", is_master=True)
    next(runtime.kv.watch("closed"))

def fill():
    queue = DataQueue("rows")
    while not queue.statistics().waiting_consumers and "READS" in os.environ:
        time.sleep(0.01)
    for row in range(20):
        queue.put_async(row)
    queue.close()
    runtime.kv.put("closed", os.getpid())

def fill_and_leave_open():
    queue = DataQueue("rows")
    while queue.statistics().waiting_consumers < 2:
        time.sleep(0.01)
    queue.put(*range(20))

def fill_without_close():
    DataQueue("rows").put(get_rank())

def crash_once():
    queue = DataQueue("rows")
    try:
        queue.put(*range(10))
        if is_first_run():
            raise RuntimeError("out of memory")
        queue.put(*range(10, 20))
    finally:
        queue.close()
        time.sleep(0.5 * is_first_run())

class Counter:
    @runtime.rpc
    def count(self):
        return len(set(DataQueue("rows", is_master=True)))

def close_and_wait_while_handling_an_error():
    counting = runtime.RoleGroup("reader")[0].call("count")
    try:
        raise EOFError
    except EOFError:
        with DataQueue("rows") as queue:
            queue.put(*range(20))
        print("rows:", counting.result())

def fill_on_rank_0():
    if get_rank() == 0:
        queue = DataQueue("rows")
        queue.put(*range(20))
        queue.close(for_all=True)
    runtime.barrier("done", role="*")

def fill_half_when_the_other_is_ready():
    next(runtime.kv.watch("opened"))
    DataQueue("rows").put(*range(10))
    DataQueue("rows").close()
    runtime.kv.put("closed", True)

def open_and_fill_later():
    queue = DataQueue("rows")
    runtime.kv.put("opened", True)
    while not runtime.kv.get("closed"):
        time.sleep(0.05)
    queue.put(*range(10, 20))
    queue.close()

def fill_or_return():
    if get_rank() == 0:
        DataQueue("rows").close()
    else:
        time.sleep(1)
        DataQueue("rows").put(*range(20))
"""
SERVICE = "driver = false"
RESTART = "restart = { max = 3 }"
LATE_READERS = ("never_read",)
LATE_ROLE = f'[roles.late]\nentry = "program:open_and_fill_later"\n{SERVICE}'


def run_job(folder, reader, reader_keys, producer, producer_keys, *options):
    (folder / "program.py").write_text(PROGRAM)
    (folder / "job.toml").write_text(
        f'[roles.reader]\nentry = "program:{reader}"\n{reader_keys}\n'
        f'[roles.producer]\nentry = "program:{producer}"\n{producer_keys}\n'
    )
    command = [sys.executable, "-m", "runtime", "launch", "--timeout", "50", "--job", "job.toml"]
    env = os.environ | {"HOME": str(folder)} | ({} if reader in LATE_READERS else {"READS": "1"})
    return subprocess.run([*command, *options], cwd=folder, env=env, capture_output=True, text=True)


@pytest.mark.parametrize(
    "roles",
    [
        ("write_after_a_key", f"{SERVICE}\ntotal = 2", "fill", ""),
        ("write_beside_a_waiting_task", SERVICE, "fill_and_leave_open", ""),
        ("write_after_the_owner_has_left", SERVICE, "own_or_fill", "total = 2"),
        ("WriterInThread", SERVICE, "fill", ""),
        ("WriterBeforeAnotherReader", SERVICE, "fill", ""),
        ("write_while_another_queue_is_awaited", SERVICE, "fill", ""),
        # In these two, a wait for the reader would outlast the job's timeout.
        ("WriterAfterToThread", SERVICE, "fill", ""),
        ("go_on_to_another_queue", SERVICE, "fill", ""),
        ("read_through_a_kill", f"{SERVICE}\n{RESTART}", "fill", ""),
        ("raise_once_in_a_loop", RESTART, "fill", ""),
        ("kill_the_owner_after_its_return", SERVICE, "fill_with_rank_0_as_the_owner", "total = 2"),
        ("read", "", "crash_once", f"{SERVICE}\nrestart = {{ max = 1 }}"),
        ("Counter", SERVICE, "close_and_wait_while_handling_an_error", ""),
        ("read_and_meet", "", "fill_on_rank_0", "total = 2"),
        ("read", "", "fill_or_return", f"{SERVICE}\ntotal = 2"),
        ("read", "", "fill_half_when_the_other_is_ready", LATE_ROLE),
    ],
    ids=lambda roles: f"{roles[0]}-{roles[2]}",
)
def test_all_rows_arrive(tmp_path, roles):
    ended = run_job(tmp_path, *roles)
    assert ended.returncode == 0, ended.stderr
    assert "rows: 20" in ended.stdout


@pytest.mark.parametrize(
    "reader",
    ["take_long_for_the_last_row", "take_long_between_two_gets", "take_long_after_the_last_row"],
)
def test_a_reader_may_take_longer_for_its_rows_than_any_timeout(tmp_path, reader):
    limits = ("--drain-timeout", "1", "--shutdown-timeout", "2")
    ended = run_job(tmp_path, reader, SERVICE, "fill", "", *limits)
    assert ended.returncode == 0, ended.stderr
    assert "rows: 20" in ended.stdout


def test_the_hang_report_names_the_producers_that_have_not_closed(tmp_path):
    options = ("--hang-timeout", "2", "--on-hang", "fail")
    ended = run_job(tmp_path, "read", "", "fill_without_close", "total = 2", *options)
    assert ended.returncode == 124, ended.stderr
    assert "no close() yet by producer-[0-1]" in " ".join(ended.stderr.split())
    assert "write queue.close()" in ended.stderr


def test_a_driver_fails_for_the_rows_that_a_service_does_not_read(tmp_path):
    ended = run_job(tmp_path, "give_up_after_one_row", SERVICE, "fill", "", "--drain-timeout", "1")
    assert ended.returncode == 1, ended.stderr
    assert "19 of the items of queue 'rows'" in ended.stderr


def test_a_job_fails_for_a_queue_that_nobody_has_ever_read(tmp_path):
    ended = run_job(tmp_path, "never_read", "", "fill", "")
    assert ended.returncode == 1, ended.stderr
    assert "20 items of queue 'rows' are lost" in ended.stderr
