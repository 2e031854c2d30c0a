"""A function counts as free of state only if all that it can reach is constant."""

import json
import re
import sys
from dataclasses import dataclass
from functools import partial
from os.path import join

import pytest

from runtime.dataflow.state import has_state

SEEN = set()
WORD = re.compile(r"\w+")
total = 0
helpers = sys.modules[__name__]


@dataclass(frozen=True)
class Settings:
    stop_words: object


class Totals:
    count = 0


def make_counter():
    count = 0

    def count_item(item):
        nonlocal count
        count += 1

    return count_item


def close_over(value):
    return lambda item: (item, value)


def add_to_global(item):
    global total
    total += item


def add_to_class(item):
    Totals.count += item


def add_to_itself(item):
    add_to_itself.total += item


add_to_itself.total = 0


def is_new(item):
    return item not in SEEN


def count_words(item):
    return count_words(item[0]) if isinstance(item, list) else len(WORD.findall(item))


@pytest.mark.parametrize(
    "operator",
    [
        make_counter(),
        close_over([]),
        close_over((1, {})),
        close_over(make_counter()),
        close_over(Settings([])),
        close_over([].append),
        add_to_global,
        add_to_class,
        lambda item: item in helpers.SEEN,
        add_to_itself,
        lambda items: [is_new(item) for item in items],
        lambda item, seen=SEEN: item,
        partial(max, []),
        partial(dict.get, {}),
    ],
)
def test_a_function_that_can_change_something_has_state(operator):
    assert has_state(operator)


@pytest.mark.parametrize(
    "operator",
    [
        close_over(("a", 2.5, None)),
        close_over(Settings(("a",))),
        close_over(close_over(1)),
        count_words,
        json.loads,
        lambda item: helpers.count_words(item),
        lambda item: Settings(json.loads(join("a", item))),
        partial(count_words, "a"),
    ],
)
def test_a_function_of_constants_has_none(operator):
    assert not has_state(operator)
