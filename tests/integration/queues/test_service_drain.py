"""A job that succeeds stops its services only when the work that they have handed over is done."""

import pytest

PROGRAM = """
import asyncio, collections, pathlib, sys, threading, time
import runtime

def mark(name):
    pathlib.Path(f"done-{name}").touch()

def find(role):
    return runtime.RoleGroup(role)[0]

class Front:
    def setup(self):
        self.rows = runtime.DataQueue("rows")

    @runtime.rpc
    def add(self, number):
        find("middle").call("pass_on", number)
        find("back").cast("upload", number)
        self.rows.put(number)

    @runtime.rpc
    def start(self, method):
        find("back").call(method)

class Middle:
    @runtime.rpc
    def pass_on(self, number):
        time.sleep(0.1)
        find("back").call("upload", f"{number}-passed")

class Back:
    def setup(self):
        rows = runtime.DataQueue("rows", is_master=True)
        threading.Thread(target=self.write, args=[rows], daemon=True).start()

    def write(self, rows):
        while True:
            [row] = rows.get()
            time.sleep(0.4)
            mark(f"{row}-row")

    @runtime.rpc
    async def upload(self, name):
        await asyncio.sleep(0.3)
        mark(name)

    @runtime.rpc
    async def hang(self):
        await asyncio.sleep(1000)

    @runtime.rpc
    async def fail(self):
        await asyncio.sleep(0.3)
        raise OSError("no space")

def add_rows():
    for number in range(5):
        find("front").call("add", number).result()

def start_hang():
    find("front").call("start", "hang").result()

def start_failure():
    find("front").call("start", "fail").result()

if __name__ == "__main__":
    job = runtime.JobBuilder()
    for name in ("Front", "Middle", "Back"):
        job = job.role(name.lower()).run(f"program:{name}")
    with runtime.start(job.build()):
        add_rows()
"""
SERVICES = "".join(
    f'[roles.{name.lower()}]\nentry = "program:{name}"\ndriver = false\n'
    for name in ("Front", "Middle", "Back")
)

LOOPS = """
import asyncio, collections, pathlib, threading, time
import runtime

def repeat(step):
    def loop():
        while True:
            try:
                step()
            except runtime.RuntimeFault:
                pass
            time.sleep(0.02)
    threading.Thread(target=loop, daemon=True).start()

class Twin:
    def setup(self):
        rank = runtime.current_worker().actor_info.rank
        other = runtime.RoleGroup("twin")[1 - rank]
        self.own = runtime.DataQueue(f"queue-{rank}", is_master=True, size=2)
        others = runtime.DataQueue(f"queue-{1 - rank}")
        repeat(lambda: other.call("beat"))
        repeat(lambda: other.cast("beat"))
        repeat(lambda: other.call("hang").result())
        repeat(lambda: others.put_async("item"))
        repeat(lambda: runtime.RoleGroup("trainer")[0].call("log"))

    @runtime.rpc
    def beat(self):
        pathlib.Path("beats").touch()

    @runtime.rpc
    async def hang(self):
        await asyncio.sleep(1000)

def generate():
    open_calls = collections.deque()
    while True:
        open_calls.append(runtime.RoleGroup("twin")[0].call("hang"))
        if len(open_calls) == 4:
            pathlib.Path("generates").touch()
            open_calls.popleft().result()

@runtime.rpc
def log():
    pass

def train():
    while not (pathlib.Path("beats").exists() and pathlib.Path("generates").exists()):
        time.sleep(0.1)
    time.sleep(0.5)
"""
LOOPS_JOB = """
[roles.trainer]
entry = "program:train"
[roles.twin]
entry = "program:Twin"
total = 2
driver = false
[roles.generator]
entry = "program:generate"
driver = false
"""


def write_job(write, entry):
    write("program.py", PROGRAM)
    write("job.toml", f'[roles.trainer]\nentry = "program:{entry}"\n{SERVICES}')


@pytest.mark.parametrize("command", ["peer-runtime launch --job job.toml", "python program.py"])
def test_calls_casts_and_items_reach_the_end_of_a_chain(write, shell, tmp_path, command):
    write_job(write, "add_rows")
    assert "warning" not in shell(command)
    assert len(list(tmp_path.glob("done-*"))) == 15


@pytest.mark.parametrize(
    ("entry", "complaint"),
    [
        ("start_hang", "has cut off 1 of the calls of back.hang() after 1 s without progress"),
        ("start_failure", "nobody has read the error of back.fail() (OSError: no space)"),
    ],
)
def test_work_that_is_not_done_fails_the_job(write, shell, entry, complaint):
    write_job(write, entry)
    assert complaint in shell("peer-runtime launch --drain-timeout 1 --job job.toml", 1)


def test_endless_loops_neither_fail_the_job_nor_hold_it_up(write, shell):
    write("program.py", LOOPS)
    write("job.toml", LOOPS_JOB)
    shell("peer-runtime launch --drain-timeout 100 --shutdown-timeout 100 --job job.toml", 0, 60)


LATE_WORK = """
import asyncio, contextlib, pathlib, time
import runtime

def mark(name):
    pathlib.Path(f"done-{name}").touch()

def find(role):
    return runtime.RoleGroup(role)[0]

class Writer:
    @runtime.rpc
    async def write(self, name):
        await asyncio.sleep(0.1)
        mark(name)

    @runtime.rpc
    async def hang(self):
        await asyncio.sleep(1000)

    @runtime.rpc
    def fail(self):
        raise OSError("no space")

class Buffer:
    def setup(self):
        self.prompts = runtime.DataQueue("prompts", is_master=True)
        self.tasks = []
        self.last_method = None

    @runtime.rpc
    async def add(self, number):
        await self.prompts.put_async(number)
        self.tasks.append(asyncio.create_task(self.forward(number)))
        if number == 0:
            self.endless_task = asyncio.create_task(self.wait_for_ever())

    async def forward(self, number):
        await find("writer").call("write", f"{number}-first")
        await find("writer").call("write", f"{number}-second")

    async def wait_for_ever(self):
        try:
            await find("writer").call("hang")
        finally:
            mark("cancelled")

    async def teardown(self):
        await asyncio.gather(*self.tasks)
        find("writer").call("write", "call")
        find("writer").cast("write", "cast")

class Careless:
    @runtime.rpc
    def add(self, number):
        pass

    def teardown(self):
        find("writer").call("fail").result()

class Flusher:
    def setup(self):
        self.rows = runtime.DataQueue("rows")

    @runtime.rpc
    def add(self, number):
        pass

    def teardown(self):
        for number in range(3):
            self.rows.put(number)

class OwningFlusher(Flusher):
    def setup(self):
        self.rows = runtime.DataQueue("rows", is_master=True)

class LateFlusher(Flusher):
    def setup(self):
        pass

    def teardown(self):
        runtime.DataQueue("unowned").put(0)

def convert():
    rows = runtime.DataQueue("rows")
    try:
        for prompt in runtime.DataQueue("prompts"):
            time.sleep(0.1)
            rows.put(prompt)
    finally:
        find("writer").call("write", "finally")

def store():
    for row in runtime.DataQueue("rows", is_master=True, size=1):
        time.sleep(0.2)
        mark(f"{row}-row")

def read():
    rows = runtime.DataQueue("rows")
    with contextlib.suppress(runtime.Timeout):
        rows.get(timeout=0)
    mark("reading")
    for row in rows:
        time.sleep(0.2)
        mark(f"{row}-row")

def wait_for_reader():
    while not pathlib.Path("done-reading").exists():
        time.sleep(0.05)

def train():
    find("buffer").call("add", 0).result()
    find("writer").call("write", "start").result()

def train_long():
    train()
    while not pathlib.Path("done-0-row").exists():
        time.sleep(0.05)
    for number in range(1, 5):
        find("buffer").call("add", number).result()
"""


def write_late_job(write, driver, **services):
    write("program.py", LATE_WORK)
    roles = [f'[roles.trainer]\nentry = "program:{driver}"\n']
    for name, entry in services.items():
        roles.append(f'[roles.{name}]\nentry = "program:{entry}"\ndriver = false\n')
    write("job.toml", "".join(roles))


def test_chains_of_queues_tasks_and_clean_ups_are_finished(write, shell, tmp_path):
    write_late_job(
        write, "train_long", buffer="Buffer", converter="convert", store="store", writer="Writer"
    )
    assert "warning" not in shell("peer-runtime launch --job job.toml")
    names = {f"{number}-{kind}" for number in range(5) for kind in ("first", "second", "row")}
    names |= {"start", "call", "cast", "finally", "cancelled"}
    assert {path.name.removeprefix("done-") for path in tmp_path.glob("done-*")} == names


def test_an_error_that_a_teardown_does_not_catch_fails_the_job(write, shell):
    write_late_job(write, "train", buffer="Careless", writer="Writer")
    output = shell("peer-runtime launch --job job.toml", 1)
    assert "writer.fail() (OSError: no space) has failed in teardown()" in output


@pytest.mark.parametrize(
    ("driver", "buffer", "reader"),
    [("train", "Flusher", "store"), ("wait_for_reader", "OwningFlusher", "read")],
)
def test_the_items_that_a_teardown_puts_are_read(write, shell, tmp_path, driver, buffer, reader):
    write_late_job(write, driver, buffer=buffer, store=reader, writer="Writer")
    assert "warning" not in shell("peer-runtime launch --job job.toml")
    assert len(list(tmp_path.glob("done-*-row"))) == 3


def test_a_put_of_a_teardown_that_finds_no_owner_fails_the_job(write, shell):
    write_late_job(write, "train", buffer="LateFlusher", writer="Writer")
    output = shell("peer-runtime launch --shutdown-timeout 6 --job job.toml", 1)
    assert "puts that wait for queue 'unowned', from teardown()" in output
