"""What a worker of a real job does with functions, classes, scripts and modules."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path

from tests.support.job import FRAME_OF_OURS, Job

Write = Callable[[str, str], Path]
Launch = Callable[..., Job]

_ROLE = """
[roles.{name}]
entry = "{entry}"
kind = "{kind}"
total = {total}
driver = {driver}
comm_pre_check = false
comm_auto_setup_process_group = false
restart = {{ policy = "never", max = 0 }}
"""


def _role(
    entry: str, *, name: str = "app", kind: str = "simple", total: int = 1, driver: bool = True
) -> str:
    return _ROLE.format(name=name, entry=entry, kind=kind, total=total, driver=str(driver).lower())


def _lines(job: Job) -> list[str]:
    """What the workers printed, without the prefixes."""
    return [re.sub(r"^\[[^\]]*\] ", "", line) for line in job.out.splitlines()]


def test_a_class_goes_through_its_life_and_calls_wait_for_its_set_up(
    write: Write, launch: Launch
) -> None:
    write(
        "app.py",
        """
        import threading, time
        from runtime import RoleGroup, create_rpc_proxy, rpc

        class Server:
            def __init__(self):
                print("constructed"); self.ready = False
            def setup(self):
                time.sleep(0.5); self.ready = True; print("set up")
            @rpc
            def where(self): return self.ready, threading.current_thread().name
            @rpc
            async def where_async(self): return self.ready, threading.current_thread().name
            def teardown(self): print("torn down")

        @rpc
        def top_level(x): return x + 1

        def drive():
            server = create_rpc_proxy("server", None, Server)
            print(server.where())
            print(RoleGroup("server").call_rank0("where_async").result(10))
            print(RoleGroup("server").call("top_level", 1).result(10))
        """,
    )
    write("job.toml", _role("app:Server", name="server", driver=False) + _role("app:drive"))
    job = launch("--job", "job.toml")
    assert job.wait() == 0, job.describe()
    assert _lines(job) == [
        "constructed",
        "set up",
        "(True, 'MainThread')",
        "(True, 'runtime-user-loop')",
        "[2]",
        "torn down",
    ], job.describe()
    job.assert_nothing_left()


def test_beside_run_handlers_have_a_thread_of_their_own(write: Write, launch: Launch) -> None:
    write(
        "app.py",
        """
        import threading
        from runtime import RoleGroup, barrier, rpc
        class App:
            @rpc
            def where(self): return threading.current_thread() is threading.main_thread()
            def run(self):
                print(RoleGroup("app").call("where").result(10))
                barrier("end")
        """,
    )
    write("job.toml", _role("app:App", total=2))
    job = launch("--job", "job.toml")
    assert job.wait() == 0, job.describe()
    assert _lines(job) == ["[False, False]"] * 2


def test_async_entries_run_in_one_loop_of_the_main_thread(write: Write, launch: Launch) -> None:
    write(
        "app.py",
        """
        import asyncio
        from runtime import RoleGroup, barrier_async, rpc
        class App:
            async def setup(self): self.loop = asyncio.get_running_loop()
            @rpc
            async def double(self, x): return 2 * x
            async def run(self):
                assert asyncio.get_running_loop() is self.loop
                print(await RoleGroup("app").call("double", 21))
                await barrier_async("end")
            async def teardown(self): print(asyncio.get_running_loop() is self.loop)
        async def function(config): print(config["lr"])
        """,
    )
    text = "[config]\nlr = 0.5\n" + _role("app:App") + _role("app:function", name="other")
    write("job.toml", text)
    job = launch("--job", "job.toml")
    assert job.wait() == 0, job.describe()
    assert sorted(_lines(job)) == ["0.5", "True", "[42]"]


def test_scripts_call_each_other_and_all_their_functions_appear_together(
    write: Write, launch: Launch
) -> None:
    write(
        "train.py",
        """
        import os, time
        from runtime import RoleGroup, barrier, rpc
        @rpc
        def first(): return f"first of {os.environ['RANK']}"
        time.sleep(0.3)  # others call by now: they must not find half of us
        @rpc("renamed")
        def second(): return f"second of {os.environ['RANK']}"
        if __name__ == "__main__":
            print(RoleGroup("default").call("renamed").result(10))
            print(RoleGroup("default").call(first).result(10))
            barrier("end")
        """,
    )
    job = launch("--nproc-per-node", "2", "train.py")
    assert job.wait() == 0, job.describe()
    expected = ["['second of 0', 'second of 1']", "['first of 0', 'first of 1']"] * 2
    assert sorted(_lines(job)) == sorted(expected), job.describe()


def test_a_script_serves_its_functions_whatever_words_it_has(write: Write, launch: Launch) -> None:
    write(
        "main.py",
        """
        from runtime import RoleGroup, rpc  # GpuNode.from_env()
        @rpc
        def ping(): return "pong"
        print(RoleGroup("default").call(ping).result())
        """,
    )
    job = launch("main.py")
    assert job.wait() == 0, job.describe()
    assert _lines(job) == ["['pong']"]


def test_a_plain_script_starts_no_thread_and_loads_no_zmq(write: Write, launch: Launch) -> None:
    write(
        "train.py",
        """
        import sys, threading, runtime
        print(runtime.current_worker().actor_info.rank, [t.name for t in threading.enumerate()])
        """,
    )
    job = launch("--start-method", "spawn", "train.py")
    assert job.wait() == 0, job.describe()
    assert _lines(job) == ["0 ['MainThread']"]


def test_a_teardown_that_hangs_does_not_keep_a_failed_worker(write: Write, launch: Launch) -> None:
    write(
        "app.py",
        """
        import time
        class App:
            def run(self): raise ValueError("what came first")
            def teardown(self): time.sleep(600)
        """,
    )
    write("job.toml", _role("app:App"))
    job = launch("--shutdown-timeout", "1", "--job", "job.toml")
    assert job.wait() == 1
    assert job.seconds < 15
    assert "ValueError: what came first" in job.err
    assert "teardown() did not end within 1 s" in job.err
    assert not FRAME_OF_OURS.search(job.err), job.describe()


def test_a_teardown_that_raises_as_well_does_not_hide_what_came_first(
    write: Write, launch: Launch
) -> None:
    write(
        "app.py",
        """
        class App:
            def run(self): raise ValueError("what came first")
            def teardown(self): raise KeyError("what came second")
        """,
    )
    write("job.toml", _role("app:App"))
    job = launch("--job", "job.toml")
    assert job.wait() == 1
    assert "ValueError: what came first" in job.err
    assert "teardown() failed as well" in job.err


def test_a_class_with_nothing_to_do_is_refused(write: Write, launch: Launch) -> None:
    write("app.py", "class App: ...\n")
    write("job.toml", _role("app:App"))
    job = launch("--job", "job.toml")
    assert job.wait() == 1
    assert "has neither run() nor an @rpc method" in job.err
    assert not FRAME_OF_OURS.search(job.err), job.describe()


def test_a_class_may_do_no_more_than_own_a_queue(write: Write, launch: Launch) -> None:
    write(
        "app.py",
        """
        from runtime import DataQueue
        class Samples:
            def setup(self): self.queue = DataQueue("samples", is_master=True)
        def use():
            queue = DataQueue("samples")
            queue.put(1, timeout=30)
            print(queue.get(timeout=30))
        """,
    )
    write("job.toml", _role("app:Samples", name="samples", driver=False) + _role("app:use"))
    job = launch("--job", "job.toml")
    assert job.wait() == 0, job.describe()
    assert _lines(job) == ["[1]"]


def test_methods_of_the_entry_class_may_say_that_they_are_exported(
    write: Write, launch: Launch
) -> None:
    write(
        "app.py",
        """
        from runtime import RoleGroup, rpc
        class Server:
            @rpc(export=True)
            def more(self, x): return x + 1
        def use(): print(RoleGroup("server").call_rank0("more", 1).result(30))
        """,
    )
    write("job.toml", _role("app:Server", name="server", driver=False) + _role("app:use"))
    job = launch("--job", "job.toml")
    assert job.wait() == 0, job.describe()
    assert _lines(job) == ["2"]


def test_data_loader_workers_have_no_node_and_leave_their_worker_alone(
    write: Write, launch: Launch
) -> None:
    write(
        "train.py",
        """
        import runtime
        from torch.utils.data import DataLoader, Dataset

        class Data(Dataset):
            def __len__(self): return 8
            def __getitem__(self, i):
                try:
                    runtime.barrier("inside")
                except runtime.MisuseError:
                    return i
                return -1

        if __name__ == "__main__":
            runtime.barrier("before")
            for method in ("fork", "spawn"):
                loader = DataLoader(
                    Data(), batch_size=4, num_workers=1, multiprocessing_context=method
                )
                print([batch.tolist() for batch in loader])
            runtime.barrier("after")
        """,
    )
    job = launch("train.py")
    assert job.wait() == 0, job.describe()
    assert _lines(job) == ["[[0, 1, 2, 3], [4, 5, 6, 7]]"] * 2
    job.assert_nothing_left()


def test_a_serving_worker_finishes_what_waits_before_it_leaves(
    write: Write, launch: Launch
) -> None:
    write(
        "app.py",
        """
        import time
        from runtime import RoleGroup, rpc
        class Server:
            @rpc
            def slow(self, number): time.sleep(0.3); print("did", number, flush=True)
            def teardown(self): print("torn down")
        def drive():
            for number in range(3):
                RoleGroup("server").cast("slow", number)
            RoleGroup("server").call("slow", 3).result(10)
            RoleGroup("server").cast("slow", 4)
        """,
    )
    write("job.toml", _role("app:Server", name="server", driver=False) + _role("app:drive"))
    job = launch("--job", "job.toml")
    assert job.wait() == 0, job.describe()
    assert _lines(job)[:4] == ["did 0", "did 1", "did 2", "did 3"]
    assert _lines(job)[-1] == "torn down"


def test_the_last_casts_of_a_worker_reach_a_callee_that_holds_the_gil(
    write: Write, launch: Launch
) -> None:
    write(
        "app.py",
        """
        import ctypes, os, time
        from runtime import RoleGroup, rpc
        class Sink:
            count = 0
            @rpc
            def note(self, data): self.count += 1
            def run(self):
                while not os.path.exists("connected"): time.sleep(0.01)
                open("busy", "w").close()
                # A function of a PyDLL keeps the GIL, so the peer thread reads only in between.
                for _ in range(20): ctypes.PyDLL(None).usleep(200_000)
                deadline = time.monotonic() + 20
                while self.count < 1001 and time.monotonic() < deadline: time.sleep(0.01)
                print(self.count)
        def send():
            RoleGroup("sink").call("note", b"").result(60)
            open("connected", "w").close()
            while not os.path.exists("busy"): time.sleep(0.01)
            for _ in range(1000): RoleGroup("sink").cast("note", bytes(4000))
        """,
    )
    write("job.toml", _role("app:Sink", name="sink") + _role("app:send"))
    job = launch("--job", "job.toml")
    assert job.wait() == 0, job.describe()
    assert _lines(job) == ["1001"]


def test_a_helper_that_fills_the_queue_of_a_driver_ends_quietly_with_the_job(
    write: Write, launch: Launch
) -> None:
    write(
        "app.py",
        """
        from runtime import DataQueue, current_worker
        def fill():
            samples, me = DataQueue("samples"), current_worker()
            me.should_stop  # so no SystemExit comes before the queue's end
            while True:
                samples.put(me.actor_info.role)
        class Filler:
            def run(self): fill()
            def teardown(self): print("torn down")
        def drive():
            samples, seen = DataQueue("samples", is_master=True, size=1), set()
            while len(seen) < 2:
                seen.update(samples.get(1))
        """,
    )
    helpers = [_role(f"app:{name}", name=name.lower(), driver=False) for name in ("fill", "Filler")]
    write("job.toml", "".join(helpers) + _role("app:drive"))
    job = launch("--job", "job.toml")
    assert job.wait() == 0, job.describe()
    assert "Traceback" not in job.err
    assert _lines(job) == ["torn down"]


def test_a_helper_that_comes_after_the_driver_s_exit_finds_its_queue_closed(write, launch):
    write(
        "app.py",
        """
        import os, psutil
        from runtime import DataQueue, current_worker
        from runtime.errors import Closed
        def come_late():
            current_worker().should_stop
            samples = DataQueue("samples")
            driver = psutil.Process(samples.get(1)[0])
            DataQueue("ready").put(True)
            driver.wait()
            for use in (lambda: samples.put(1), lambda: list(samples)):
                try:
                    use()
                except Closed:
                    print("closed")
        def drive():
            ready = DataQueue("ready", is_master=True)
            DataQueue("samples", is_master=True).put(os.getpid(), "left over")
            ready.get()
        """,
    )
    write("job.toml", _role("app:come_late", name="late", driver=False) + _role("app:drive"))
    job = launch("--job", "job.toml")
    assert job.wait() == 0, job.describe()
    assert _lines(job) == ["closed", "closed"]


def test_an_entry_that_yields_is_refused_instead_of_doing_nothing(
    write: Write, launch: Launch
) -> None:
    write("app.py", "def rollout():\n    yield 1\n")
    write("job.toml", _role("app:rollout"))
    job = launch("--job", "job.toml")
    assert job.wait() == 1
    assert "rollout() is a generator that nobody reads" in job.err


def test_a_class_without_run_ends_with_the_program_that_calls_it(write, launch):
    write(
        "app.py",
        """
        from runtime import RoleGroup, rpc
        class Reward:
            @rpc
            def score(self): return 4
            def teardown(self): print("torn down")
        def train():
            assert RoleGroup("reward").call_any("score").result() == 4
        """,
    )
    write("job.toml", '[roles.reward]\nentry = "app:Reward"\n[roles.trainer]\nentry = "app:train"')
    job = launch("--job", "job.toml")
    assert job.wait() == 0, job.describe()
    assert _lines(job) == ["torn down"]
    assert "ends without waiting for reward" in job.err
