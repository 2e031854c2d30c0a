"""Checks which globals, class attributes and module state a script's code has in its workers."""

import asyncio
import decimal
import functools
import os
import random
import sys
import threading
from dataclasses import MISSING, dataclass, field, fields
from os import environ
from random import randint
from random import random as uniform
from sys import path, stdout

import numpy
import pytest
from numpy.random import normal

import runtime
from runtime import VirtualCluster, WorkerGroup

KL = 0.3
MODEL = None
CACHE = {}
CALLS = 0
PASSED_CALLS = 0
SEEDED = random.Random(0)
UNSEEDED = numpy.random.default_rng()
NOTHING = object()
DEFAULT = ["default"]
LOCK = threading.Lock()
WEIGHTS = [0]


def get_model():
    return MODEL


class Worker:
    def __init__(self):
        global MODEL
        MODEL = "loaded"
        CACHE["rank"] = int(environ["RANK"])
        random.seed(CACHE["rank"])
        numpy.random.seed(CACHE["rank"])
        self.gate = None
        decimal.setcontext(decimal.Context(prec=5))

    def do(self, work, *args):
        return work(*args)

    def describe(self):
        return get_model(), CACHE["rank"]

    async def do_together(self, work, count):
        self.gate = self.gate or asyncio.Barrier(count)
        await self.gate.wait()
        return work()


def scaled(value):
    return KL * value


class Loss:
    weight = 1
    calls = 0

    def __call__(self):
        Loss.calls += 1
        return scaled(self.weight), Loss.calls


def check_module_state():
    def draw():
        return randint(0, 10**9), uniform(), normal()

    wanted = []
    for rank in range(2):
        own = random.Random(rank)
        wanted.append(
            (own.randint(0, 10**9), own.random(), numpy.random.RandomState(rank).normal())
        )
    assert group.run_all_workers_single_data("do", draw) == wanted
    assert do(random.random) != do(random.random)
    assert do(lambda: environ is os.environ and stdout is sys.stdout and path is sys.path)
    assert do(lambda get=environ.get, env=environ: (get("RANK"), env["RANK"])) == ("0", "0")
    os.environ["ONLY_HERE"] = "1"
    assert do(lambda env: env["ONLY_HERE"], os.environ) == "1", "an argument is the program's"
    do(lambda: UNSEEDED.random())


@dataclass
class Settings:
    kl: float = field(default_factory=lambda: KL)


def check_changes_of_the_program():
    global KL
    assert do(Loss()) == (0.3, 1)
    assert do(lambda: Settings().kl) == 0.3
    KL = 0.2
    assert do(lambda: Settings().kl) == 0.2
    assert do(Loss()) == (0.2, 2)
    Loss.weight = 2
    assert do(Loss()) == (0.4, 3)
    Loss.calls = 10
    assert do(Loss()) == (0.4, 11)
    Loss.extra = 1
    assert do(lambda: Loss.extra) == 1
    del Loss.extra
    assert not do(lambda: hasattr(Loss, "extra"))
    assert type(do(Loss)) is Loss
    assert Loss.calls == 10, "a worker does not change the program's class"


def count():
    global CALLS
    CALLS += 1
    return CALLS


@functools.cache
def load():
    return random.random()


def check_state_of_the_worker():
    global CALLS
    assert do(get_model) == "loaded"
    assert do(lambda: CACHE) == {"rank": 0}
    assert group.run_rank_0("describe") == ("loaded", 0)
    assert [do(count) for _ in range(3)] == [1, 2, 3]
    CALLS = 100
    assert do(count) == 101
    own = random.Random(0)
    assert [do(lambda: SEEDED.random()) for _ in range(2)] == [own.random(), own.random()]
    assert do(lambda: load()) == do(lambda: load())


def check_identities():
    global OPTIMIZER

    def is_default(value=DEFAULT):
        return value is DEFAULT

    def step():
        OPTIMIZER["weights"][0] += 1
        return WEIGHTS[0]

    @dataclass
    class Sample:
        text: str

    for _ in range(2):
        assert do(is_default)
        assert do(lambda value: value is NOTHING, NOTHING)
    assert do(lambda: fields(Sample)[0].default is MISSING)
    for rate in (0.1, 0.2):
        OPTIMIZER = {"weights": WEIGHTS, "rate": rate}
        assert [do(step), do(step)] == [1, 2], "values that share a part are replaced together"


@functools.singledispatch
def size(value):
    return KL


@size.register
def _(value: list):
    return sum(map(size, value))


class Sizer:
    @functools.singledispatchmethod
    def size(self, value):
        return "one"

    @size.register
    def _(self, value: list):
        return "many"


def check_dispatch():
    global KL
    for KL in (1, 2):
        assert do(size, [0, [0, 0]]) == 3 * KL
        assert do(lambda: size([0])) == KL
    assert do(lambda: Sizer().size([])) == "many"


def check_context_variables():
    def get_precision():
        return decimal.getcontext().prec

    def set_precision(digits):
        decimal.setcontext(decimal.Context(prec=digits))

    assert do(get_precision) == 5
    do(set_precision, 6)
    assert do(get_precision) == 6
    second = group.workers[1]
    second.call("do_together", lambda: set_precision(7), 1).result()
    assert second.call("do_together", get_precision, 1).result() == 5, "a task has its own copy"


def check_closures():
    model = None

    class Lazy:
        def load(self):
            nonlocal model
            model = "loaded"
            return self

        def get(self):
            return model

    assert do(lambda: Lazy().load().get()) == "loaded"


def check_repeated_attributes():
    class Base:
        size = 1

    class Plain(Base):
        pass

    class Wide:
        size = 2

    class Both(Plain, Wide):
        size = 2

    assert do(lambda: Both.size) == 2


def check_classes_that_workers_pass_on():
    global KL

    class Penalty:
        weight = 1

        def __call__(self):
            return scaled(self.weight)

    def pass_on(work, other):
        return other.call("do", work).result()

    first, second = group.workers
    KL = 1
    assert do(pass_on, Penalty(), second) == 1
    KL = 2
    assert do(pass_on, Penalty(), second) == 2
    Penalty.weight = 2
    assert do(pass_on, Penalty(), second) == 4

    # A worker that has an older edition does not turn another one back.
    do(lambda penalty: CACHE.update(penalty=penalty), Penalty())
    Penalty.weight = 3
    assert second.call("do", Penalty()).result() == 6
    assert first.call("do", lambda: pass_on(CACHE.pop("penalty"), second)).result() == 6

    class Counter:
        def __call__(self):
            global PASSED_CALLS
            PASSED_CALLS += 1
            return PASSED_CALLS

    def count_down(self):
        global PASSED_CALLS
        PASSED_CALLS -= 1
        return PASSED_CALLS

    # A method that assigns a global is kept with a warning, since a copy has another's globals.
    assert second.call("do", Counter()).result() == 1
    Counter.__call__ = count_down
    assert do(pass_on, Counter(), second) == 2


def check_refusals():
    class Guarded:
        lock = LOCK

    def guarded():
        return LOCK

    with pytest.raises(
        runtime.MisuseError, match=r"the global LOCK of \S*guarded \(_thread.lock\)"
    ):
        do(lambda: guarded())
    with pytest.raises(runtime.MisuseError, match=r"the class attribute \S*Guarded.lock"):
        WorkerGroup(cluster, Guarded)


def read_step():
    return STEP


def check_overlapping_calls():
    global STEP
    futures = []
    for STEP in range(3):  # noqa: B007 - read_step uses it
        futures.append(group.workers[0].call("do_together", lambda: read_step(), 3))
    assert [future.result() for future in futures] == [0, 1, 2]


with VirtualCluster([2]) as cluster:
    group = WorkerGroup(cluster, Worker)
    do = functools.partial(group.run_rank_0, "do")
    check_module_state()
    check_changes_of_the_program()
    check_state_of_the_worker()
    check_identities()
    check_dispatch()
    check_context_variables()
    check_closures()
    check_repeated_attributes()
    check_classes_that_workers_pass_on()
    check_refusals()
    check_overlapping_calls()
