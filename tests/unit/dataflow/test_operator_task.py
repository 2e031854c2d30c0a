"""One replica, run on the test's thread between queues that the test fills and reads."""

import pickle
import sys
import threading
import time
from collections import UserDict
from contextlib import suppress

import pytest

from runtime import Packet, Timeout
from runtime.dataflow import (
    BaseTask,
    QueueDescriptor,
    Router,
    StopSignal,
    TaskContext,
    operator_task,
)
from runtime.dataflow.contexts import Wiring
from runtime.dataflow.nodes import GraphNode
from runtime.dataflow.router import Edge
from tests.unit.dataflow.support import PATIENCE_S, make_queue, take_all, take_batches, take_items


class Replica:
    """A task with its queues. After `run` it has the `items` that it gave, and its `reports`."""

    def __init__(self, kind, operator, *args, producers=1, inbox=None, **options):
        node = GraphNode(kind, operator, args, {}, name="operator", **options)
        self.inbox = inbox or make_queue()
        self.outbox = make_queue()
        self._reports = make_queue()
        edges = [Edge([self.outbox], batch=100)]
        wiring = Wiring(node, [self.inbox], producers, edges, self._reports, {}, [])
        self.task = BaseTask(TaskContext(wiring))

    def feed(self, *batches, sender="source-0", key=None):
        """Put batches into its queue, and then the stop signal of their sender."""
        router = Router(sender, [Edge([self.inbox], batch=1000)], threading.Event())
        for batch in batches:
            for item in batch:
                router.send(item, key, "hash" if key else None)
            router.flush()
        router.send_stop_signal()
        return self

    def run(self):
        self.task.run()
        self.items = take_items(self.outbox)
        self.reports = take_all(self._reports)
        self.letters = [report.letter for report in self.reports if report.letter]
        self.end = [report for report in self.reports if report.status][-1]
        return self

    def assert_failed(self, words):
        assert self.end.status == "failed"
        assert words in self.end.letter.error


def invert(number):
    return 12 // number


def give_each(*answers):
    """Return a source that returns these one after the other, and raises those that are errors."""
    left = list(answers)

    def source():
        answer = left.pop(0)
        if isinstance(answer, Exception):
            raise answer
        return answer

    return source


@pytest.mark.parametrize(
    ("kind", "function", "expected"),
    [
        ("map", lambda n: n or None, [None, 1, 2]),
        ("filter", lambda n: n - 1, [0, 2]),
        ("flat_map", lambda n: [n] * n, [1, 2, 2]),
        ("flat_map", lambda n: (n for _ in range(n)), [1, 2, 2]),
        ("flat_map", lambda n: None, []),
        ("sink", lambda n: n, []),
    ],
)
def test_each_kind_of_operator_gives_its_items(kind, function, expected):
    replica = Replica(kind, function).feed([0, 1], [2]).run()
    assert replica.items == expected
    assert replica.end.status == "finished"
    assert replica.end.counts == {"in": 3, "out": len(expected), "errors": 0}


def test_further_arguments_follow_the_item_of_a_function_and_construct_a_class():
    class Power:
        def __init__(self, exponent):
            self.exponent = exponent

        def __call__(self, number):
            return number**self.exponent

    assert Replica("map", pow, 3).feed([2]).run().items == [8]
    assert Replica("map", Power, 3).feed([2]).run().items == [8]


def test_a_replica_ends_when_each_sender_has_even_if_one_says_so_twice():
    replica = Replica("map", str, producers=2)
    replica.feed([1], sender="source-0")
    replica.feed([2], sender="source-0")  # It was restarted.
    replica.feed([3], sender="source-1")
    assert replica.run().items == ["1", "2", "3"]


def lifecycle(events, fails_in=None):
    """Return an operator class that notes each call, and raises in one of them."""

    def note(event):
        events.append(event)
        if event == fails_in:
            raise OSError(f"no space in {event}")

    class Operator:
        def __init__(self):
            note("constructor")

        def open(self):
            note("open")

        def execute(self, item):
            note(item)

        def flush(self):
            note("flush")

        def close(self):
            note("close")

    return Operator


def test_an_operator_is_opened_flushed_after_each_batch_and_closed_once():
    events = []
    Replica("sink", lifecycle(events)).feed(["a", "b"], ["c"]).run()
    assert events == ["constructor", "open", "a", "b", "flush", "c", "flush", "close"]


def test_an_operator_is_closed_after_a_failure():
    events = []
    replica = Replica("sink", lifecycle(events, fails_in="a")).feed(["a", "b"]).run()
    assert events == ["constructor", "open", "a", "close"]
    assert replica.end.letter.packet.payload == "a"


@pytest.mark.parametrize("hook", ["constructor", "open", "flush", "close"])
def test_no_policy_passes_over_an_error_outside_of_execute(hook):
    replica = Replica("sink", lifecycle([], fails_in=hook), on_error="skip").feed(["a"]).run()
    replica.assert_failed(f"no space in {hook}")


def test_a_replica_that_fails_sends_no_stop_signal():
    # The next operator would take it for the end, and write totals of a part of the items.
    replica = Replica("map", invert).feed([1], [0])
    replica.task.run()
    assert take_batches(replica.outbox) == [[12]]


@pytest.mark.parametrize(
    ("last", "expected"),
    [([1, 2], [1, 2]), (iter([1]), [1]), ([Packet(1, partition_key="a")], [1]), (True, [])],
)
def test_what_close_returns_is_sent_on_unless_it_is_a_status(last, expected):
    class Totals:
        def execute(self, item):
            pass

        def close(self):
            return last

    replica = Replica("flat_map", Totals).feed().run()
    assert (replica.end.status, replica.items) == ("finished", expected)


@pytest.mark.parametrize("result", ["text", b"bytes", {"a": 1}, UserDict(a=1), 3])
def test_one_item_from_a_flat_map_is_not_taken_apart(result):
    replica = Replica("flat_map", lambda item: result).feed([1]).run()
    replica.assert_failed("return a list of items, or yield them")


def test_the_pair_of_a_join_is_not_taken_apart():
    replica = Replica("join", lambda item, key, side: (item, key)).feed([1], key="a").run()
    replica.assert_failed("join has returned a tuple")


def test_a_join_refuses_an_item_without_a_key():
    replica = Replica("join", lambda item, key, side: [], on_error="skip").feed([1]).run()
    replica.assert_failed("a join got an item without a key")


def test_no_policy_passes_over_an_operator_that_never_runs():
    async def awaits():
        pass

    def yields():
        yield

    replica = Replica("sink", lambda item: awaits(), on_error="skip").feed([1]).run()
    replica.assert_failed("is `async def`, so it never runs")
    replica = Replica("sink", lambda item: yields(), on_error="skip").feed([1]).run()
    replica.assert_failed("yields, so it never runs")


def test_no_policy_passes_over_an_exit():
    Replica("sink", sys.exit, on_error="skip").feed([0]).run().assert_failed("SystemExit")


def test_skip_drops_and_counts_bad_items_and_logs_the_first_three(caplog):
    replica = Replica("map", invert, on_error="skip").feed([0, 1, 0, 0, 0, 0, 2]).run()
    assert replica.items == [12, 6]
    assert replica.end.counts == {"in": 7, "out": 2, "errors": 5}
    assert replica.letters == []
    assert caplog.text.count("ZeroDivisionError") == 3


def test_what_a_skipped_item_has_yielded_so_far_goes_on():
    def halves(number):
        yield "first"
        yield invert(number)

    replica = Replica("flat_map", halves, on_error="skip").feed([0, 1]).run()
    assert replica.items == ["first", "first", 12]


def test_a_dead_letter_has_the_item_as_it_came_with_its_key_and_the_error():
    def spoil(tokens):
        tokens.clear()
        raise ValueError("too long")

    replica = Replica("map", spoil, on_error="dead_letter").feed([[1, 2]], key="a").run()
    (letter,) = replica.letters
    assert (letter.packet.payload, letter.packet.partition_key) == ([1, 2], "a")
    assert letter.error == "ValueError: too long"
    assert "in spoil" in letter.traceback
    assert replica.end.status == "finished"


@pytest.mark.parametrize("end", [StopSignal, StopSignal(), StopIteration()])
def test_a_source_gives_none_for_no_item_now_and_a_signal_at_its_end(end):
    replica = Replica("source", give_each(0, None, "", end)).run()
    assert (replica.end.status, replica.items) == ("finished", [0, ""])


def test_a_batch_source_ends_at_its_first_none():
    replica = Replica("batch", give_each(0, None, 1)).run()
    assert (replica.end.status, replica.items) == ("finished", [0])


def test_none_is_an_item_of_a_collection_and_of_a_generator():
    assert Replica("collection", [None, 1]).run().items == [None, 1]
    assert Replica("source", lambda: (item for item in [None, 1])).run().items == [None, 1]


def test_a_source_may_raise_99_times_in_a_row_but_not_100():
    errors = [OSError("try again")] * 99
    source = give_each(*errors, "a", *errors, "b", *errors, OSError("hopeless"), StopSignal)
    replica = Replica("source", source, on_error="skip").run()
    replica.assert_failed("hopeless")


def test_a_generator_that_raises_is_not_taken_for_a_source_at_its_end():
    replica = Replica("source", lambda: (invert(n) for n in [1, 0, 2]), on_error="skip").run()
    replica.assert_failed("ZeroDivisionError")


def test_a_generator_goes_on_after_an_item_that_cannot_be_sent():
    replica = Replica("source", lambda: iter([1, threading.Lock(), 2]), on_error="skip").run()
    assert (replica.end.status, replica.items) == ("finished", [1, 2])


def test_the_stream_of_a_source_that_hangs_is_ended_in_its_place(monkeypatch):
    monkeypatch.setattr(operator_task, "_SOURCE_STOP_TIMEOUT_S", 0.01)

    def hang():
        replica.inbox.put(StopSignal())
        after_stop.append(replica.outbox.get(PATIENCE_S))
        return StopSignal

    after_stop = []
    replica = Replica("source", hang)
    replica.run()
    assert after_stop == [StopSignal("operator-0")]


def note_acknowledgements(events):
    """Return a queue that notes what is acknowledged. In a job, all else comes again at a kill."""

    class Inbox(QueueDescriptor):
        def lease(self, aborted):
            entry, _ = super().lease(aborted)
            event = "ack stop" if isinstance(entry, StopSignal) else "ack batch"
            return entry, lambda: events.append(event)

    return make_queue(Inbox)


def test_a_batch_is_done_after_the_flush_and_a_stop_signal_only_after_close():
    events = []
    inbox = note_acknowledgements(events)
    Replica("sink", lifecycle(events), inbox=inbox).feed(["a"], ["b"]).run()
    assert events[2:] == ["a", "flush", "ack batch", "b", "flush", "ack batch", "close", "ack stop"]


def test_a_batch_is_done_only_when_all_that_came_of_it_is_in_the_next_queue():
    class Buffers(list):
        execute = list.append

        def flush(self):
            self.ctx.send_packet(Packet(sum(self)))

    class SentAtAcknowledgement(list):
        def append(self, event):
            super().append(replica.outbox.get_queue().qsize())

    sent = SentAtAcknowledgement()
    replica = Replica("flat_map", Buffers, inbox=note_acknowledgements(sent))
    replica.feed([1, 2]).run()
    assert replica.items == [3]
    assert sent[0] == 1


def test_with_replay_no_batch_is_done_before_the_end():
    events = []
    inbox = note_acknowledgements(events)
    Replica("sink", lifecycle(events), inbox=inbox, replay=True).feed(["a"], ["b"]).run()
    assert events[2:] == ["a", "flush", "b", "flush", "close", "ack batch", "ack batch", "ack stop"]


def test_a_batch_whose_results_wait_for_room_is_not_done_and_holds_up_no_other():
    events = []

    def keep_first(item):
        events.append(item)
        return item == "a"

    replica = Replica("filter", keep_first, inbox=note_acknowledgements(events))
    replica.outbox.get_queue().maxsize = 2
    replica.outbox.put((0, pickle.dumps([])))
    replica.outbox.put((0, pickle.dumps([])))
    threading.Thread(target=replica.feed(["a"], ["b"], ["c"]).task.run).start()
    while replica.task.status != "finished":
        if "c" in events:
            with suppress(Timeout):
                replica.outbox.get(0.01)
        time.sleep(0.001)
    assert events[:4] == ["a", "b", "ack batch", "c"]


def test_a_restart_is_refused_where_the_queue_has_lost_what_was_taken():
    replica = Replica("map", str).feed([1])
    replica.task.ctx.restart_count = 1
    replica.run().assert_failed("cannot redeliver")


def test_the_batch_at_which_a_replica_fails_is_not_done():
    events = []
    Replica("map", invert, inbox=note_acknowledgements(events)).feed([1], [0]).run()
    assert events == ["ack batch"]
