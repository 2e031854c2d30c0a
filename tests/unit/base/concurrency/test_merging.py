"""Generators that run side by side on threads."""

import itertools
import threading

import pytest

from runtime.base import limits
from runtime.base.concurrency.merging import merge_on_threads


def count_in_one_cell(numbers):
    cell = [None]
    for number in numbers:
        cell[0] = number
        yield cell


@pytest.mark.parametrize("possible_threads", [0, 2, 4])
def test_each_item_comes_unchanged_with_any_number_of_threads(monkeypatch, possible_threads):
    attempts = itertools.count()

    def start_thread(thread):
        if next(attempts) >= possible_threads:
            raise limits.ThreadLimitError
        thread.start()

    monkeypatch.setattr(limits, "start_thread", start_thread)
    generators = [count_in_one_cell(range(first, 200, 4)) for first in range(4)]
    assert sorted(cell[0] for cell in merge_on_threads(generators)) == list(range(200))


def test_a_slow_generator_holds_up_no_other():
    may_go_on = threading.Event()

    def wait():
        assert may_go_on.wait(30)
        yield "late"

    merged = merge_on_threads([wait(), count_in_one_cell(range(50))])
    assert [cell[0] for cell in itertools.islice(merged, 50)] == list(range(50))
    may_go_on.set()
    assert list(merged) == ["late"]


def test_an_error_ends_all_generators():
    endless = count_in_one_cell(itertools.count())
    failing = (1 / number for number in (1, 0))
    with pytest.raises(ZeroDivisionError):
        list(merge_on_threads([endless, failing]))
    assert endless.gi_frame is None


def test_a_caller_that_stops_ends_all_generators():
    generators = [count_in_one_cell(itertools.count()) for _ in range(3)]
    merged = merge_on_threads(generators)
    next(merged)
    merged.close()
    assert [generator.gi_frame for generator in generators] == [None] * 3
