"""`self.ctx`: what an operator knows of its place, the items that it sends, and its services."""

import asyncio
import sys
import threading

import pytest

from runtime import DataflowError, MisuseError, Packet, Timeout
from runtime.base import waits
from runtime.base.concurrency import futures
from runtime.dataflow import service_calls
from runtime.dataflow.packets import pack
from runtime.errors import NotExposedError
from tests.unit.calls.support import until
from tests.unit.dataflow.support import PATIENCE_S


class Judge:
    def __init__(self, bonus=0):
        self.bonus = bonus

    def process(self, word, times=1):
        return times * len(word) + self.bonus

    async def divide(self, number):
        return 6 // number

    def exit(self):
        sys.exit(3)

    async def exit_async(self):
        sys.exit(3)


def run_in_operator(env, work, **options):
    """Run `work(ctx)` as an operator of a pipeline with one item, and return the `Result`."""

    class Operator:
        def execute(self, item):
            work(self.ctx)

    env.from_collection(["item"]).sink(Operator, name="caller", **options)
    return env.submit()


def test_a_replica_knows_its_place(env):
    class Place:
        def execute(self):
            yield self.ctx.name, self.ctx.parallel_index, self.ctx.parallelism

    places = env.from_source(Place, parallelism=2).collect()
    env.submit()
    assert sorted(places) == [("Place", 0, 2), ("Place", 1, 2)]


def test_a_packet_has_the_key_of_the_item_at_hand_unless_it_has_its_own(env):
    class Send:
        def execute(self, word):
            self.ctx.send_packet(Packet("inherits"))
            self.ctx.send_packet(Packet("own", partition_key=0))

        def close(self):
            self.ctx.send_packet(Packet("last"))

    class WithKey:
        def execute(self, item):
            return item, self.ctx.key

    items = env.from_collection(["word"]).key_by(len).flat_map(Send).map(WithKey).collect()
    env.submit()
    assert items == [("inherits", 4), ("own", 0), ("last", None)]


def test_send_packet_takes_only_packets(env):
    with pytest.raises(DataflowError, match=r"takes Packet\(item\), not str"):
        run_in_operator(env, lambda ctx: ctx.send_packet("item"))


def test_a_call_gives_what_the_service_returns_or_raises(env):
    def work(ctx):
        assert ctx.call_service("judge", "word", times=2) == 108
        assert ctx.call_service("judge", 3, method="divide") == 2
        assert ctx.call_service("length", "word") == 4
        with pytest.raises(ZeroDivisionError):
            ctx.call_service("judge", 0, method="divide")
        with pytest.raises(NotExposedError, match=r"no method 'devide'.*: divide, exit, .*process"):
            ctx.call_service("judge", method="devide")

    env.register_service("judge", Judge, bonus=100)
    env.register_service("length", len)
    assert run_in_operator(env, work).counts["judge"] == {"in": 4, "out": 2, "errors": 2}


@pytest.mark.parametrize("method", ["exit", "exit_async"])
def test_a_service_that_calls_exit_fails_only_that_call(env, method):
    def work(ctx):
        with pytest.raises(RuntimeError, match="SystemExit"):
            ctx.call_service("judge", method=method)
        ctx.call_service("judge", "word")

    env.register_service("judge", Judge)
    assert run_in_operator(env, work).counts["judge"] == {"in": 2, "out": 1, "errors": 1}


def test_arguments_and_results_of_a_service_are_copies(env):
    history = []
    message = ["hello"]

    def remember(got):
        history.append(got)
        got.append("seen")
        return history

    env.register_service("memory", remember)
    run_in_operator(env, lambda ctx: ctx.call_service("memory", message).clear())
    assert message == ["hello"]
    assert history == [["hello", "seen"]]


@pytest.mark.parametrize("call", ["call_service", "call_service_async"])
def test_an_unknown_service_fails_the_pipeline_whatever_the_policy(env, call):
    env.register_service("judge", Judge)
    with pytest.raises(DataflowError, match=r"caller has no service 'jugde'.*it has: judge"):
        run_in_operator(env, lambda ctx: getattr(ctx, call)("jugde"), on_error="skip")


def test_a_service_can_call_those_that_were_registered_before_it(env):
    class Twice:
        def process(self, word):
            return 2 * self.ctx.call_service("judge", word)

    scores = []
    env.register_service("judge", Judge)
    env.register_service("twice", Twice)
    run_in_operator(env, lambda ctx: scores.append(ctx.call_service("twice", "word")))
    assert scores == [8]


def test_calls_to_a_later_service_are_seen_through_before_that_is_closed(env):
    written = []
    operators_are_done = threading.Event()

    class Judge:
        def process(self):
            for line in range(3):
                self.ctx.call_service_async("log", line, timeout=None)

    def log(line):
        operators_are_done.wait(PATIENCE_S)
        written.append(line)

    class Caller:
        def execute(self, item):
            self.ctx.call_service("judge")

        def close(self):
            operators_are_done.set()

    env.register_service("judge", Judge)
    env.register_service("log", log)
    env.from_collection([1]).sink(Caller)
    env.submit()
    assert sorted(written) == [0, 1, 2]


def test_a_service_that_is_closed_says_how_to_order_them(env):
    class Reports:
        def close(self):
            self.ctx.call_service("judge", "word")

    env.register_service("reports", Reports)
    env.register_service("judge", Judge)
    with pytest.raises(DataflowError, match="judge is closed already: register it before"):
        run_in_operator(env, lambda ctx: None)


def test_asynchronous_calls_to_a_service_that_hangs_time_out(env):
    async def hang():
        await asyncio.Event().wait()

    def work(ctx):
        answers = [ctx.call_service_async("hang", timeout=0.02) for _ in range(4)]
        assert all(isinstance(answer.exception(), Timeout) for answer in answers)

    env.register_service("hang", hang)
    run_in_operator(env, work)


def test_an_operator_that_has_ended_waits_for_what_its_asynchronous_calls_wait_for(env):
    answers = []

    def is_permit_awaited():
        return any(wait.what == "a permit" for wait in waits.list_open_waits())

    def wait_for_permit(call, proceed):
        # A wait in the background is listed only while the operator waits for this call.
        with waits.Wait(lambda: [waits.OpenWait("other", "a permit")]):
            asyncio.run(until(is_permit_awaited))
        return proceed(call)

    env.register_service("judge", Judge)
    env.add_interceptor(wait_for_permit)
    run_in_operator(env, lambda ctx: answers.append(ctx.proxy.call_async("judge", "word", times=2)))
    assert answers[0].result(0) == 8


def send_numbers(env, count):
    """Return the numbers in the order in which a service has got them."""
    seen = []

    def work(ctx):
        for number in range(count):
            ctx.call_service_async("memory", number, timeout=PATIENCE_S)
        ctx.call_service("memory", count, timeout=PATIENCE_S)

    env.register_service("memory", lambda number: seen.append(number))
    run_in_operator(env, work)
    return seen


def test_calls_reach_a_service_in_their_order(env):
    assert send_numbers(env, 300) == list(range(301))


def test_a_call_that_comes_just_as_a_service_opens_passes_no_other(env):
    seen = []

    async def open_again(service):
        service._ready.clear()
        first = service.submit("process", ("first", pack(((0,), {}))))
        for _ in range(5):  # It needs a few passes of the loop to begin its wait.
            await asyncio.sleep(0)
        second = service.submit("process", ("second", pack(((1,), {}))))
        service._loop.call_soon_threadsafe(service._ready.set)
        await asyncio.gather(asyncio.wrap_future(first), asyncio.wrap_future(second))

    def work(ctx):
        service = ctx.service_manager.get_service("memory")
        futures.run(open_again(service), service._loop)

    env.register_service("memory", lambda number: seen.append(number))
    run_in_operator(env, work)
    assert seen == [0, 1]


def test_interceptors_may_wait_for_each_other(env):
    all_have_come = threading.Barrier(5)

    def gather(call, proceed):
        if call.args[0] < 5:
            all_have_come.wait(PATIENCE_S)
        return proceed(call)

    env.add_interceptor(gather)
    assert sorted(send_numbers(env, 5)) == list(range(6))


def test_an_interceptor_may_hold_a_call_until_a_later_one_is_answered(env):
    last_is_answered = threading.Event()

    def hold_the_first(call, proceed):
        if call.args == (0,):
            last_is_answered.wait(PATIENCE_S)
        answer = proceed(call)
        last_is_answered.set()
        return answer

    env.add_interceptor(hold_the_first)
    assert send_numbers(env, 1) == [1, 0]


def test_a_callback_may_call_a_service_while_later_calls_wait_for_its_thread(env, monkeypatch):
    monkeypatch.setattr(service_calls, "_MAX_ASYNC_CALLS", 1)
    has_callback = threading.Event()
    is_next_begun = threading.Event()
    seen = []

    def remember(word):
        has_callback.wait(PATIENCE_S)
        seen.append(word)

    def work(ctx):
        def call_again(_):
            is_next_begun.wait(PATIENCE_S)
            ctx.call_service("memory", "callback")

        ctx.call_service_async("memory", "first").add_done_callback(call_again)
        has_callback.set()
        answer = ctx.call_service_async("memory", "next")
        is_next_begun.set()
        answer.result(PATIENCE_S)

    env.register_service("memory", remember)
    run_in_operator(env, work)
    assert seen == ["first", "callback", "next"]


def test_a_service_runs_as_many_calls_at_a_time_as_its_concurrency(env):
    class Batches:
        running = 0

        async def open(self):
            self.full = asyncio.Barrier(3)

        async def process(self):
            self.running += 1
            at_once = self.running
            await self.full.wait()
            self.running -= 1
            return at_once

    seen = []

    def work(ctx):
        futures = [ctx.call_service_async("batches", timeout=PATIENCE_S) for _ in range(9)]
        seen.extend(future.result() for future in futures)

    env.register_service("batches", Batches, concurrency=3)
    run_in_operator(env, work)
    assert max(seen) == 3


def test_a_call_that_times_out_gives_up_its_turn(env):
    released = threading.Event()

    def work(ctx):
        with pytest.raises(Timeout, match=r"gate\.wait\(\) has not answered within 0\.05 s"):
            ctx.call_service("gate", PATIENCE_S, method="wait", timeout=0.05)
        # The plain method still runs, and only this call can end it.
        ctx.call_service("gate", method="set")

    env.register_service("gate", released)
    run_in_operator(env, work)
    assert released.is_set()


def test_the_first_interceptor_is_outermost_and_each_may_change_the_call(env):
    events = []

    def outer(call, proceed):
        events.append((call.caller, call.service, call.method, call.args, call.timeout))
        events.append(proceed(call._replace(args=("longer",))))

    def inner(call, proceed):
        events.append(call.args)
        return -proceed(call)

    env.register_service("judge", Judge)
    env.add_interceptor(outer)
    env.add_interceptor(inner)
    run_in_operator(env, lambda ctx: ctx.call_service("judge", "word"))
    assert events == [("caller", "judge", "process", ("word",), 10), ("longer",), -6]


def test_a_replica_waits_for_its_calls_and_their_callbacks_keep_the_key_of_their_item(env):
    all_asked = threading.Event()

    class AsksAhead:
        def execute(self, number):
            answer = self.ctx.call_service_async("divide", number, timeout=None)
            answer.add_done_callback(self.send)
            if number == 3:
                all_asked.set()

        def send(self, answer):
            self.ctx.send_packet(Packet((self.ctx.key, answer.result())))

    def divide(number):
        all_asked.wait(PATIENCE_S)
        return 6 // number

    env.register_service("divide", divide)
    keyed = env.from_collection([1, 0, 3]).key_by(str)
    items = keyed.flat_map(AsksAhead, on_error="dead_letter").collect()
    result = env.submit()
    assert sorted(items) == [("1", 6), ("3", 2)]
    assert [letter.packet.payload for letter in result.dead_letters] == [0]


def test_an_error_that_nobody_reads_fails_the_pipeline(env):
    env.register_service("judge", Judge)
    with pytest.raises(DataflowError, match="ZeroDivisionError"):
        run_in_operator(env, lambda ctx: ctx.call_service_async("judge", 0, method="divide"))


def test_an_error_that_was_read_excuses_the_rest_of_its_batch(env):
    def ask(ctx):
        answers = [ctx.call_service_async("judge", 0, method="divide") for _ in range(3)]
        answers[0].exception()

    env.register_service("judge", Judge)
    assert run_in_operator(env, ask).counts["caller"]["errors"] == 0


def test_a_wrong_timeout_is_refused(env):
    env.register_service("judge", Judge)
    with pytest.raises(DataflowError, match="timeout=-1") as raised:
        run_in_operator(env, lambda ctx: ctx.call_service("judge", "word", timeout=-1))
    assert isinstance(raised.value.__cause__, MisuseError)
