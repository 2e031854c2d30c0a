"""Rounds of calls and of streams between all ranks, after which nothing may be left open."""

import asyncio
import itertools
import random
import threading
import time
from collections import Counter
from contextlib import closing, contextmanager, suppress
from functools import partial

import runtime
from runtime.calls import context
from tests.stress import shaking
from tests.stress.shaking import GAVE_UP, draw_seconds, interrupt, read_key, report_fault, shake

_CONCURRENCY = {"plain": None, "pooled": 3, "free": None, "limited": 2}
_MOST_AT_ONCE = {"plain": 1, "pooled": 3, "limited": 2, "limited_items": 2}
_IDLE_WITHIN_S = 20

_running = Counter()
_begun_keys = set()
_serial_numbers = itertools.count(1)


def _is_to_fail(key):
    return key[-1] % 9 == 0


@contextmanager
def _serve(name, key):
    with shaking.lock:
        _running[name] += 1
        if _running[name] > _MOST_AT_ONCE.get(name, _running[name]):
            report_fault("concurrency exceeded", name)
        if (name, key) in _begun_keys:
            report_fault("a call ran twice", key)
        _begun_keys.add((name, key))
    try:
        yield
    finally:
        if threading.current_thread().name == "runtime-peer":
            report_fault("a generator was closed on the runtime's thread", key)
        with shaking.lock:
            _running[name] -= 1


def _answer(value):
    if _is_to_fail(value[0]):
        raise KeyError(value[0])
    return value


def _work(name, value, seconds):
    with _serve(name, read_key(value)):
        time.sleep(seconds)
        return _answer(value)


async def _work_async(name, value, seconds):
    with _serve(name, read_key(value)):
        await asyncio.sleep(seconds)
        return _answer(value)


def _make_item(key, index):
    item_key = (*key, index)
    if index % 8:
        return item_key, None
    return shaking.make_value(random.Random(str(item_key)), item_key)


def _yield_items(name, key, length):
    with _serve(name, tuple(key)):
        for index in range(length):
            yield _make_item(key, index)


async def _yield_items_async(name, key, length):
    with _serve(name, tuple(key)):
        for index in range(length):
            await asyncio.sleep(0)
            yield _make_item(key, index)


def export_handlers():
    endpoint = context.get_current().endpoint
    for name, concurrency in _CONCURRENCY.items():
        is_sync = name in ("plain", "pooled")
        endpoint.export(name, _work if is_sync else _work_async, concurrency=concurrency)
        generator = _yield_items if is_sync else _yield_items_async
        endpoint.export(f"{name}_items", generator, concurrency=concurrency)


def _make_key():
    worker = runtime.current_worker().actor_info
    # The victim's keys differ from those of the ranks, and from those of its earlier processes.
    caller = worker.rank if worker.role == "ranks" else 100 + worker.restart_count
    return caller, next(_serial_numbers)


def _start_call(rng, key):
    method = rng.choice(list(_CONCURRENCY))
    value = shaking.make_value(rng, key)
    seconds = draw_seconds(rng) / 10
    ranks = runtime.RoleGroup("ranks").options(timeout=shaking.draw_timeout(rng))
    way = rng.choice(["all", "any", "put", "chained", "one"])
    if way == "all":
        return ranks.call(method, method, value, seconds).then(lambda values: values[-1])
    if way == "any":
        return ranks.call_any(method, method, value, seconds)
    if way == "put":
        value = runtime.put(value)
    elif way == "chained":
        value = ranks[0].call("free", "free", value, seconds)
        value.add_done_callback(lambda done: done.cancelled() or done.exception())
    return rng.choice(list(ranks)[way == "chained" :]).call(method, method, value, seconds)


def _check_result(key, result):
    if result is not GAVE_UP and (read_key(result) != key or _is_to_fail(key)):
        report_fault("another call's answer", key)


@contextmanager
def _check_errors(key):
    try:
        yield
    except runtime.RuntimeFault as error:
        for each in getattr(error, "exceptions", [error]):
            is_handlers = isinstance(each, KeyError) and tuple(each.args[0]) == key
            if not is_handlers and not isinstance(each, TimeoutError):
                report_fault("unexpected error", repr(each))


async def make_calls(rng):
    for _ in range(25):
        key = _make_key()
        with _check_errors(key):
            _check_result(key, await shake(rng, partial(_start_call, rng, key)))


def _make_calls_sync(rng):
    for _ in range(20):
        key = _make_key()
        with _check_errors(key):
            future = _start_call(rng, key)
            try:
                wait = partial(future.result, shaking.draw_timeout(rng))
                _check_result(key, interrupt(rng, wait))
            finally:
                if not future.cancel() and not future.cancelled():
                    future.exception()


def run_calls(seed):
    shaking.run_together(seed, [make_calls] * 3, [_make_calls_sync] * 2)
    _check_idle()


def _open_stream(rng):
    """Return a stream, and the keys of the items to read of it. None stands for its end."""
    key = _make_key()
    length = rng.choice([0, 1, 10, 40])
    method = rng.choice(list(_CONCURRENCY)) + "_items"
    timeout = rng.choice([None, shaking.draw_timeout(rng)])
    worker = rng.choice(runtime.RoleGroup("ranks")).options(timeout=timeout)
    keys = [*((*key, index) for index in range(length)), None]
    return worker.stream(method, method, key, length), keys[: rng.choice([0, 1, 3, 99, 99])]


def _check_item(item, expected_key):
    key = None
    if item is not None:
        key = tuple(item[0]) if item[1] is None else read_key(item)
    if key != expected_key:
        report_fault("a stream has skipped, repeated or lost items", expected_key)


async def read_streams(rng):
    for _ in range(6):
        stream, keys = _open_stream(rng)
        with suppress(runtime.Timeout):
            for key in keys:
                while (item := await shake(rng, partial(anext, stream, None))) is GAVE_UP:
                    pass
                _check_item(item, key)
        await asyncio.sleep(draw_seconds(rng) / 10)
        await stream.aclose()


def _read_streams_sync(rng):
    for _ in range(6):
        with suppress(runtime.Timeout):
            stream, keys = _open_stream(rng)
            with closing(stream):
                for key in keys:
                    while (item := interrupt(rng, partial(next, stream, None))) is GAVE_UP:
                        pass
                    _check_item(item, key)
                time.sleep(draw_seconds(rng) / 10)


def run_streams(seed):
    shaking.run_together(seed, [read_streams] * 2, [_read_streams_sync] * 2)
    _check_idle()


def _find_open_work():
    endpoint = context.get_current().endpoint
    answered = set(endpoint._callee._calls_answered_from_thread.copy())
    served = [
        call for calls in endpoint._callee._calls.copy().values() for call in [*calls.values()]
    ]
    made = endpoint.caller.list_open_calls()
    routes = [route for route in endpoint.caller.routes.list_all() if not route.is_fixed]
    with shaking.lock:
        handlers = +_running
    found = {
        "handlers and generators": handlers,
        "served": [call.method.name for call in served if call not in answered],
        "made": [call for call in made if not call.method.startswith("control.")],
        "windows": [str(route) for route in routes if route.bytes_in_flight or route.bytes_waiting],
    }
    return {name: work for name, work in found.items() if work}


def _check_idle():
    runtime.barrier("called")
    deadline = time.monotonic() + _IDLE_WITHIN_S
    while (left := _find_open_work()) and time.monotonic() < deadline:
        time.sleep(0.02)
    if left:
        report_fault("left open", left)
