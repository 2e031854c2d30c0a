"""Pipelines on threads and in processes.

A *case* is a function here, which a program of its own runs in either.
"""

import inspect
import itertools
import os
import sys
import threading
import time
from collections import Counter
from pathlib import Path

import pytest

import runtime
from runtime import DataflowError, LocalEnvironment, MisuseError, Timeout
from runtime.dataflow import BaseTask, JobManager, QueueDescriptor, TaskFactory
from runtime.wire import values
from tests.support.job import ROOT

HEAD = """
import itertools, os, sys, threading, time
from collections import Counter
from pathlib import Path
import pytest, runtime
from runtime import DataflowError, Timeout
"""


def parallel_replicas_keep_all_items_in_order(kind):
    class Numbers:
        def execute(self):
            yield from ((self.ctx.parallel_index, n) for n in range(150))

    class Tag:
        def execute(self, item):
            time.sleep(0.001 * (self.ctx.parallel_index == 0))
            return self.ctx.parallel_index, *item

    env = kind()
    sources = {count: env.from_source(Numbers, parallelism=count) for count in (1, 2, 3)}
    found = {
        (a, b): sources[a].map(Tag, parallelism=b, queue_size=32).collect()
        for a, b in [(3, 1), (3, 3), (2, 5), (1, 3)]
    }
    env.submit()
    for (a, b), items in found.items():
        assert sorted(item[1:] for item in items) == list(itertools.product(range(a), range(150)))
        assert sorted(items, key=lambda item: item[:2]) == sorted(items)
        assert {item[0] for item in items} == set(range(b))


def keys_comaps_and_joins(kind):
    class Both:
        def map0(self, item):
            return item, self.ctx.parallel_index

        map1 = execute = map0

    env, keys, shared = kind(), [0, "", False, None, (1, "a")], []
    few, many = (
        env.from_collection(keys),
        env.from_collection(shared.append(n) or shared for n in range(100)),
    )
    both = few.connect(many).comap(Both).collect()
    keyed = env.from_collection(keys * 9).key_by(lambda key: key, parallelism=2)
    routed = keyed.map(Both, parallelism=3).collect()
    everywhere = few.key_by(str, strategy="broadcast").map(Both, parallelism=2).collect()
    joined = (
        keyed.filter(lambda _: False)
        .connect(keyed)
        .join(lambda item, key, tag: [(item == key, tag)])
        .collect()
    )
    env.submit()
    assert (len(both), len(everywhere), joined) == (105, 10, [(True, 1)] * 45)
    assert [len(item) for item, _ in both if isinstance(item, list)] == list(range(1, 101))
    assert (len(routed), len(set(routed))) == (45, 4)


def services(kind):
    class Service:
        def open(self):
            self.ten = threading.Barrier(10)

        def process(self):
            return self.ten.wait(60)

        def hang(self):
            while not Path("closed").exists():
                time.sleep(0.01)

        async def divide(self, n):
            return 6 // n

        def close(self):
            Path("closed").touch()

    class Caller:
        def execute(self, n):
            try:
                self.ctx.call_service("one", method="hang", timeout=0.1)
            except TimeoutError:
                futures = [self.ctx.call_service_async("ten", timeout=60) for _ in range(10)]
                return sum(future.result() for future in futures), self.ctx.call_service(
                    "one", n, method="divide"
                )

        def close(self):
            assert not Path("closed").exists()

    env = kind()
    env.register_service("one", Service), env.register_service("ten", Service, concurrency=10)
    env.add_interceptor(lambda call, proceed: -proceed(call))
    items, result = (
        env.from_collection([2, 0, 3]).map(Caller, on_error="dead_letter").collect(),
        env.submit(),
    )
    assert (items, result.counts["ten"]["out"], Path("closed").exists()) == (
        [(-45, -3), (-45, -2)],
        30,
        True,
    )
    assert [
        (one.packet.payload, "ZeroDivisionError" in one.error) for one in result.dead_letters
    ] == [(0, True)]


def whatever_raises_ends_an_endless_pipeline(kind):
    class Bad:
        def open(self):
            sys.exit(0)

    for build in [
        lambda env: env.register_service("bad", Bad),
        lambda env: env.from_batch(lambda: 1 / 0, on_error="skip", name="bad").collect(),
        lambda env: env.from_collection([1]).map(lambda _: threading.Lock(), name="bad").collect(),
        lambda env: env.from_collection(itertools.count()).sink(
            lambda n: 1 / (n - 5), name="bad", parallelism=2
        ),
    ]:
        (env := kind()).from_source(lambda: None).collect()
        build(env)
        with pytest.raises(DataflowError, match="bad") as raised:
            env.submit()
    assert (raised.value.replica, raised.value.packet.payload) == (1, 5)
    assert isinstance(raised.value.__cause__, ZeroDivisionError)


def queues_push_back_and_stop_loses_nothing(kind):
    def held(n):
        while n and not Path("go").exists():
            time.sleep(0.01)
        return n

    items = (
        (env := kind())
        .from_source(lambda: (yield from itertools.count()))
        .map(held, queue_size=8)
        .collect()
    )
    run = env.submit(blocking=False)
    while not items:  # the first does not wait for its batch
        time.sleep(0.01)
    with pytest.raises(Timeout):
        run.wait(0.6)
    assert run.get_task_status()["source"]["out"] <= 12
    Path("go").touch()
    assert list(range(env.stop().counts["source"]["out"])) == items


def late_items_arrive_with_their_keys(kind):
    class Service:
        async def open(self):
            self.factor = 2

        async def process(self, n):
            return self.factor * n or sys.exit()

    class Late:
        def execute(self, n):
            def send(future):
                time.sleep(0.05)
                self.ctx.send_packet(runtime.Packet(-1 if future.exception() else future.result()))

            self.ctx.call_service_async("s", n, timeout=None).add_done_callback(send)

        def close(self):
            yield "last"

    class Key:
        def execute(self, item):
            return self.ctx.key, item

    (env := kind()).register_service("s", Service)
    source = env.from_source(lambda: iter([0, 1, threading.Lock(), 2]), on_error="skip")
    items = source.key_by(str).flat_map(Late).map(Key).collect()
    env.submit()
    assert dict(items) == {"0": -1, "1": 2, "2": 4, None: "last"}


def a_source_that_waits_is_stopped(kind):
    class Total(list):
        execute = list.append

        def close(self):
            yield sum(self)

    def source():
        yield from (1, 2)
        while not Path("over").exists():
            time.sleep(0.01)

    numbers = (env := kind()).from_source(source)
    seen, total = numbers.collect(), numbers.flat_map(Total).collect()
    env.submit(blocking=False)
    while len(seen) < 2:
        time.sleep(0.01)
    env.stop(), Path("over").touch()
    assert total == [3]


def a_stuck_replica_holds_up_no_other(kind):
    def work(n):
        while n == 0 and not Path("go").exists():
            time.sleep(0.01)
        return n

    env = kind()
    numbers = env.from_collection(range(300)).map(int, queue_size=8)
    items = numbers.map(work, parallelism=2, queue_size=8).collect()
    run = env.submit(blocking=False)
    # The stuck one has a batch of two in its hands, four in its queue, and one on the way.
    while len(items) < 300 - 12:
        time.sleep(0.01)
    Path("go").touch()
    run.wait()
    assert sorted(items) == list(range(300))


def own_parts_and_services_that_call_later_ones(kind):
    from runtime.dataflow import BaseTask, Connection, QueueDescriptor, ServiceManager, TaskFactory

    class Queue(QueueDescriptor):
        def get_queue(self):
            Path(f"queue {os.getpid()}").touch()
            return super().get_queue()

    class Notes(Connection):
        def put(self, entry, timeout):
            Path("connection").touch()
            super().put(entry, timeout)

    class AddsOne(ServiceManager):
        def call(self, call, **options):
            return super().call(call, **options) + 1

    class Task(BaseTask):
        def tell_name(self, end):
            return self.ctx.name + end

    class Factory(TaskFactory):
        def create_task(self, name, ctx):
            return Task(ctx)

    class First:
        def open(self):
            self.base = self.ctx.call_service("later", 10, timeout=60)

        def process(self, n):
            return self.base + self.ctx.call_service("later", n, timeout=60)

    class Asks:
        def execute(self, n):
            # Together they take longer than one may, and only their own time counts.
            answers = [self.ctx.call_service_async("slow", timeout=3) for _ in range(35)]
            assert sum(answer.result() for answer in answers) == 35
            return self.ctx.call_service("first", n, timeout=60)

    env = kind()
    env.queue_class = Queue
    env.connection_class = Notes
    env.service_manager_class = AddsOne
    env.task_factory = Factory(env)
    env.register_service("first", First)
    env.register_service("later", lambda n: 2 * n)
    env.register_service("slow", lambda: time.sleep(0.1) or 0)
    env.from_source(lambda: None).collect()
    items = env.from_collection([1]).map(Asks).collect()
    run = env.submit(blocking=False)
    while not items and run.status == "running":
        time.sleep(0.01)
    assert run.services["later"].status == "running"
    assert run.tasks["Asks"][0].tell_name("!") == "Asks!"
    run.stop()
    assert items == [21 + 3 + 1]
    assert Path("connection").exists()
    assert len(list(Path().glob("queue *"))) == (1 if env.platform == "local" else 3)


def the_tasks_of_a_service_run(kind):
    import asyncio

    class Engine:
        def __init__(self):
            self.server = asyncio.create_task(self.serve())
            self.requests = asyncio.Queue()
            self.factor = asyncio.run(asyncio.sleep(0, 2))
            self.resumed = asyncio.Event()

        async def serve(self):
            await self.resumed.wait()
            while True:
                n, answer = await self.requests.get()
                answer.set_result(self.factor * n)

        def resume(self):
            self.resumed.set()

        async def process(self, n):
            answer = asyncio.get_running_loop().create_future()
            self.requests.put_nowait((n, answer))
            return await answer

    class Asks:
        def execute(self, n):
            self.ctx.call_service("engine", method="resume", timeout=60)
            return self.ctx.call_service("engine", n, timeout=60)

    env = kind()
    env.register_service("engine", Engine)
    items = env.from_collection([1, 2]).map(Asks).collect()
    env.submit()
    assert items == [2, 4]


def a_plain_service_has_the_main_thread(kind):
    import signal

    class Grader:
        def process(self, seconds):
            signal.signal(signal.SIGALRM, lambda *_: 1 / 0)
            signal.setitimer(signal.ITIMER_REAL, seconds)
            try:
                time.sleep(60)
            except ZeroDivisionError:
                return "interrupted"

        def hang(self):
            Path("hangs").touch()
            time.sleep(60)

        def close(self):
            Path("closed").touch()

    class Asks:
        def execute(self, seconds):
            answer = self.ctx.call_service("grader", seconds, timeout=60)
            self.ctx.call_service_async("grader", method="hang", timeout=None)
            while not Path("hangs").exists():
                time.sleep(0.01)
            Path("answer").write_text(answer)
            raise OSError("the pipeline fails while the main thread is in a call")

    env = kind()
    env.register_service("grader", Grader)
    env.from_collection([0.01]).sink(Asks)
    with pytest.raises(DataflowError, match="the pipeline fails"):
        env.submit()
    assert Path("answer").read_text() == "interrupted"
    assert Path("closed").exists()


def kills_lose_nothing(kind):
    def die(mark):
        if not Path(mark).exists():
            Path(mark).touch()
            if mark == "map":
                os._exit(1)
            os.kill(os.getpid(), 9)

    class Passes:
        def execute(self, n):
            return (
                self.ctx.call_service("s", n, timeout=60)
                if n == 7
                else (n == 1500 and die("map")) or n
            )

    class Gathers(set):
        execute = set.add

        def close(self):
            die("close")
            Path("sum").write_text(str(sum(self)))

    class Writes:
        def open(self):
            self.file = open("lines", "a")  # noqa: SIM115
            self.flush, self.close = self.file.flush, self.file.close

        def execute(self, n):
            self.file.write(f"{(n == 1200 and die('sink')) or n}\n")

    (env := kind()).register_service("s", lambda n: die("service") or n).options(restarts=1)
    numbers = env.from_source(lambda: ((n == 700 and die("source")) or n for n in range(2000)))
    numbers.options(restarts=1)
    numbers.map(Passes, parallelism=2).options(restarts=3).sink(Gathers).options(replay=True)
    numbers.sink(Writes).options(restarts=3)
    assert env.submit().restarts == 5
    assert set(map(int, Path("lines").read_text().split())) == set(range(2000))

    assert int(Path("sum").read_text()) == sum(range(2000))
    (env := kind()).from_collection([1]).sink(lambda _: os.kill(os.getpid(), 9)).options(restarts=1)
    with pytest.raises(DataflowError, match="after 1 restarts: SIGKILL"):
        env.submit()

    Path("close").unlink()
    (env := kind()).from_collection([1]).sink(Gathers)
    with pytest.raises(DataflowError, match=r"after 0 restarts: SIGKILL.*replay=True"):
        env.submit()


def a_restarting_replica_is_passed_over(kind):
    def wait_for(mark):
        while not Path(mark).exists():
            time.sleep(0.02)

    def produce():
        yield from range(20)
        wait_for("restarting")
        for n in range(100, 110):  # These are sent while the news of the death arrives.
            time.sleep(0.05)
            yield n
        yield from range(200, 220)

    class Loads:
        def open(self):
            if self.ctx.restart_count:
                Path("restarting").touch()
                wait_for("all have passed")

        def execute(self, n):
            if self.ctx.parallel_index and not self.ctx.restart_count:
                time.sleep(1)
                os.kill(os.getpid(), 9)
            return n

    class Counts(set):
        def execute(self, n):
            self.add(n)
            if self >= set(range(200, 220)):
                Path("all have passed").touch()

    (env := kind()).from_source(produce).map(Loads, parallelism=2).options(restarts=3).sink(Counts)
    assert env.submit().restarts == 1


CASES = [
    parallel_replicas_keep_all_items_in_order,
    keys_comaps_and_joins,
    services,
    late_items_arrive_with_their_keys,
    a_source_that_waits_is_stopped,
    whatever_raises_ends_an_endless_pipeline,
    queues_push_back_and_stop_loses_nothing,
    a_stuck_replica_holds_up_no_other,
    the_tasks_of_a_service_run,
    own_parts_and_services_that_call_later_ones,
]


@pytest.fixture(autouse=True)
def in_its_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(values, "PICKLER", values.PICKLER)  # a pipeline changes it
    before = set(threading.enumerate())
    yield
    for thread in set(threading.enumerate()) - before:
        thread.join(30)  # one whose call or source has hung ends a moment later


@pytest.mark.parametrize("case", CASES)
def test_on_threads(case):
    case(LocalEnvironment)


@pytest.mark.parametrize(
    ("case", "how"),
    [
        *((case, "python") for case in CASES),
        (a_plain_service_has_the_main_thread, "python"),
        (a_restarting_replica_is_passed_over, "python"),
        (kills_lose_nothing, "peer-runtime launch"),
    ],
)
def test_in_processes(case, how, write, shell):
    write("t.py", f"{HEAD}\n{inspect.getsource(case)}\n{case.__name__}(runtime.Environment)")
    shell(f"{how} t.py")


@pytest.mark.parametrize(
    "wrong",
    [
        lambda s: s.map(Path),
        lambda s: s.map(lambda x: x, paralelism=2),
        lambda s: s.map(str, on_error="retry"),
        lambda s: s.sink(print).map(str),
        lambda s: s.connect(s).join(max),
        lambda s: s.connect(s).comap(Counter),
        lambda s: s._graph.check(),
        lambda s: s.sink(lambda x: (yield x)),
    ],
)
def test_a_wrong_graph_is_refused(wrong):
    with pytest.raises(MisuseError):
        wrong(LocalEnvironment().from_collection([1]))


def test_a_wrong_operator_or_service_is_told_what_is_wanted():
    stream = (env := LocalEnvironment()).from_collection([1])
    with pytest.raises(MisuseError, match=r": give a class with map0\(\), map1"):
        stream.connect(stream).comap(str)
    with pytest.raises(MisuseError, match="from_collection"):
        env.from_source([1])
    with pytest.raises(MisuseError, match="did you mean concurrency"):
        env.register_service("s", TaskFactory, concurency=2)


@pytest.mark.parametrize(
    ("last", "expected"),
    [([1, 2], [1, 2]), ({1: 2}.items(), [(1, 2)]), (True, []), ({1: 2}, None), (3, None)],
)
def test_what_close_returns_is_not_lost(last, expected):
    class Totals(list):
        execute = list.append

        def close(self):
            return last

    stream = (env := LocalEnvironment()).from_collection([1])
    items, _ = stream.flat_map(Totals).collect(), stream.sink(Totals)
    if expected is None:
        with pytest.raises(DataflowError, match=r"Totals \(.*close\(\) has returned"):
            env.submit()
    else:
        assert env.submit()
        assert items == expected


def test_the_pair_of_a_join_is_not_taken_apart():
    keyed = (env := LocalEnvironment()).from_collection([1]).key_by(str)
    keyed.connect(keyed).join(lambda item, key, side: (item, key) if side else ()).collect()
    with pytest.raises(DataflowError, match=r"at 1: .*returned a tuple"):
        env.submit()


def test_a_used_iterator_is_not_submitted_again():
    items = (env := LocalEnvironment()).from_collection([1]).collect()
    env.submit()
    env.from_collection(iter([2]), name="once").sink(str)
    env.submit()
    with pytest.raises(MisuseError, match="once"):
        env.submit()
    assert items == [1, 1]


@pytest.mark.parametrize("replay", [False, True])
def test_an_object_gets_its_keywords_and_is_flushed(replay):
    class Buffers(list):
        def execute(self, n, factor):
            self.append(n * factor)

        def flush(self):
            flushed.extend(self)
            self.clear()

    env, flushed = LocalEnvironment(), []
    env.from_collection([1, 2]).sink(Buffers(), factor=3).options(replay=replay)
    env.submit()
    assert flushed == [3, 6]


def test_what_would_never_run_fails_the_pipeline():
    class Awaits:
        async def __call__(self, item):
            pass

    class Yields:
        def __call__(self, item):
            yield item

    class Closes(list):
        execute = list.append

        def close(self):
            return Awaits()(None)

    for build in [
        lambda items: items.sink(Awaits(), on_error="skip"),
        lambda items: items.sink(Yields()),
        lambda items: items.sink(Closes),
        lambda items: items.filter(lambda item: Awaits()(item)).collect(),
    ]:
        build((env := LocalEnvironment()).from_collection([1]))
        with pytest.raises(DataflowError, match="never runs"):
            env.submit()


def test_what_a_callback_raises_follows_the_policy():
    class Asks:
        def execute(self, item):
            answer = self.ctx.call_service_async("s", *item, timeout=None)
            answer.add_done_callback(
                lambda _: self.ctx.send_packet(runtime.Packet(answer.result()))
            )

    def run(policy):
        (env := LocalEnvironment()).register_service("s", lambda n: 6 // n)
        items = env.from_collection([[0], [2]]).flat_map(Asks, on_error=policy).collect()
        return [letter.packet.payload for letter in env.submit().dead_letters], items

    assert run("dead_letter") == ([[0]], [3])
    with pytest.raises(DataflowError, match=r"Asks .* at \[0\]: ZeroDivisionError"):
        run("fail")


def test_one_source_is_stopped_and_the_other_goes_on():
    env = LocalEnvironment()
    env.from_source(lambda: None, name="idle").collect()
    env.from_source(lambda: None, name="other").collect()
    run = env.submit(blocking=False)
    run.receive_stop_signal("idle")
    while run.get_task_status()["idle"]["replicas"] != ["finished"]:
        time.sleep(0.01)
    assert run.status == "running"
    run.stop()


def test_keys_go_the_same_way_in_every_program(write, shell):
    write(
        "t.py",
        """
import runtime
class Where:
    def execute(self, key):
        return self.ctx.parallel_index, repr(key)
env = runtime.LocalEnvironment()
keys = env.from_collection([0, "", False, None, "a", b"b", 0.5, (1, "a")]).key_by(lambda key: key)
found = keys.map(Where, parallelism=7).collect()
env.submit()
print(sorted(found))
""",
    )
    assert shell("PYTHONHASHSEED=1 python t.py") == shell("PYTHONHASHSEED=2 python t.py")


def test_the_parts_by_themselves():
    class Factory(TaskFactory):
        def create_task(self, name, ctx):
            QueueDescriptor.from_dict(made.to_dict()).put(name)
            return BaseTask(ctx)

    made, manager, env = QueueDescriptor("made"), JobManager(), LocalEnvironment()
    env.task_factory = Factory(env)
    env.from_source(lambda: None).sink(print)
    manager.stop(job := manager.submit(env))
    assert (manager.status(job)["status"], made.get(), made.clone().get()) == (
        "stopped",
        "print",
        "source",
    )


def test_the_example_gives_the_same_in_both(shell):
    local, remote = (
        shell(f"python {ROOT}/examples/stream/words.py {option}") for option in ("--local", "")
    )
    assert " return\n" in local == remote
