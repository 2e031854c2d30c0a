"""Plain and async code side by side in real workers: of roles, of groups, and in scripts."""

from textwrap import dedent

import pytest

HEAD = """
import asyncio, gc, multiprocessing, os, signal, sys, threading, time, weakref
from pathlib import Path
import runtime
from pytest import raises
from runtime import rpc

def until(condition):
    while not condition():
        time.sleep(0.01)

def use_asyncio():
    loop = asyncio.get_event_loop()
    assert loop.run_until_complete(asyncio.gather(asyncio.sleep(0, 1))) == [1]

def use_asyncio_after_fork():
    if sys.version_info >= (3, 14):
        # The parent's loop is gone, and asyncio no longer makes a new one unasked.
        with raises(RuntimeError, match="no current event loop"):
            asyncio.get_event_loop()
        asyncio.set_event_loop(asyncio.new_event_loop())
    use_asyncio()

class Engine:
    def __init__(self):
        self.loops = [asyncio.get_event_loop()]
        self.requests = asyncio.Queue()
        self.resumed = asyncio.Event()
        self.unblocked = threading.Event()
        self.task = asyncio.create_task(self._serve())
        self.suffix = asyncio.run(asyncio.sleep(0.05, "!"))

    async def _serve(self):
        suffix = self.suffix
        try:
            while True:
                (await self.requests.get()).set_result("text" + suffix)
        finally:
            print("task was cancelled")

    @rpc
    async def generate(self):
        self.loops.append(asyncio.get_running_loop())
        await self.resumed.wait()
        answer = asyncio.Future()
        self.requests.put_nowait(answer)
        return await answer

    @rpc
    def resume(self):
        # Neither the constructor nor the last call has taken the loop from plain code.
        assert asyncio.get_event_loop() is self.loops[0]
        self.resumed.set()
        asyncio.set_event_loop(asyncio.new_event_loop())
        asyncio.get_event_loop().close()
        return threading.current_thread().name

    @rpc
    async def block(self):
        Path("blocked").touch()
        return self.unblocked.wait(60)

    @rpc
    def unblock(self):
        self.unblocked.set()

    @rpc
    async def count(self, end):
        for number in range(end):
            yield number

def check_engine(engine):
    texts = [engine.call("generate") for _ in range(100)]
    assert engine.call("resume").result(60) == "MainThread"
    assert {text.result(60) for text in texts} == {"text!"}
    assert list(engine.stream("count", 500)) == list(range(500))

    blocked = engine.call("block")
    until(Path("blocked").exists)
    engine.ping().result(60)
    assert engine.call("generate").cancel()
    return blocked
"""


@pytest.fixture
def run(write, shell):
    return lambda code, how="python": shell(f"{how} {write('t.py', HEAD + dedent(code))}")


def test_a_role_has_one_loop_and_answers_are_unpickled_beside_the_connections(run, write):
    write(
        "slow_import.py",
        """
        import sys
        if hasattr(sys, "importing"):
            sys.importing.wait()
            sys.importing.wait()
        class Output: pass
        class Broken(Exception): pass
        """,
    )
    output = run("""
    class Role(Engine):
        async def setup(self):
            self.loops.append(asyncio.get_running_loop())
            signal.signal(signal.SIGUSR2, signal.SIG_IGN)  # Only the main thread may.

        async def teardown(self):
            print("loops:", len({*self.loops, asyncio.get_running_loop()}))

        @rpc
        def give(self, fails):
            import slow_import
            if fails:
                raise slow_import.Broken
            return slow_import.Output()

        @rpc
        def fork(self):
            use_asyncio()
            child = multiprocessing.get_context("fork").Process(target=use_asyncio_after_fork)
            child.start()
            child.join()
            return child.exitcode

        @rpc
        async def wait_for_other(self):
            return runtime.RoleGroup("engine")[1].call("resume").result()

        @rpc
        async def swallow(self, ballast):
            pass

        @rpc
        async def flood(self):
            with raises(runtime.Full):
                for _ in range(10_000):
                    runtime.RoleGroup("engine")[0].cast("swallow", bytes(2**20))
                    await asyncio.sleep(0.001)

    job = runtime.JobBuilder().role("engine").run(Role).total(2).not_driver()
    with runtime.start(job.build()) as run:
        first, second = run.group("engine")
        blocked = check_engine(first)
        second.call("flood").result(60)
        first.call("unblock")
        assert blocked.result(60)
        assert first.call("fork").result(60) == 0
        assert first.call("wait_for_other").result(60) == "MainThread"

        sys.importing = threading.Barrier(2, timeout=60)
        for fails in (False, True):
            sys.modules.pop("slow_import", None)
            slow = first.call("give", fails)
            sys.importing.wait()
            later = first.call("resume")
            first.ping().result(60)
            assert second.call("resume").result(60) == "MainThread"
            raises(runtime.NotExposedError, second.call("missing").result, 60)
            assert not later.done()
            sys.importing.wait()
            later.result(60)
            found = slow.exception(0) or slow.result(0)
            assert isinstance(
                found, (sys.modules["slow_import"].Output, sys.modules["slow_import"].Broken)
            )
    """)
    assert output.count("loops: 1") == 2
    assert output.count("task was cancelled") == 2


def test_a_group_has_one_loop_and_keeps_no_attribute_of_its_object(run):
    output = run("""
    class Model:
        def __init__(self, version):
            self.version = version
        def __call__(self):
            return self.version

    class Worker(Engine):
        def __init__(self):
            super().__init__()
            self.model = Model(1)

        def replace(self):
            old = weakref.ref(self.model)
            self.model = Model(2)
            return old() is None

        def hang(self):
            yield "first"
            self.unblocked.clear()
            self.unblocked.wait(60)

    with runtime.VirtualCluster([1], use_gpus=False) as cluster:
        group = runtime.WorkerGroup(cluster, Worker)
        assert group.run_rank_0("model") == 1
        assert group.run_rank_0("replace")
        assert group.run_rank_0("model") == 2

        blocked = check_engine(group.workers[0])
        assert "self.unblocked.wait(60)" in str(group.stuck_report(0))
        group.run_rank_0("unblock")
        assert blocked.result(60)

        items = group.workers[0].stream("hang")
        assert next(items) == "first"
        until(lambda: "in hang()" in str(group.stuck_report(0)))
        assert group.detect_stuck_workers(0) == [0]
        group.shutdown(force=True)
    print("all is well")
    """)
    assert "all is well" in output


def test_a_request_to_stop_that_hits_a_handler_ends_the_async_run_beside_it(run):
    output = run("""
    class LikeUvloop(asyncio.DefaultEventLoopPolicy):
        def get_child_watcher(self):
            raise NotImplementedError

    class Role:
        async def setup(self):
            asyncio.set_event_loop_policy(LikeUvloop())
            child = await asyncio.create_subprocess_exec("true")
            assert await child.wait() == 0

        async def run(self):
            try:
                await runtime.RoleGroup("role")[0].call("compute")
                await asyncio.Future()
            finally:
                print("run has ended")

        @rpc
        async def compute(self):
            Path("computing").touch()
            time.sleep(60)

        def teardown(self):
            print("torn down")

    with runtime.start(runtime.JobBuilder().role("role").run(Role).build()) as run:
        until(Path("computing").exists)
    """)
    assert output.index("run has ended") < output.index("torn down")
