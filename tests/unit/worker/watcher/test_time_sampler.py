"""The watcher's sums follow a program's own clock, and cost a quiet worker nothing."""

import math
import random
import threading
from types import SimpleNamespace

import pytest

from runtime.base import waits
from runtime.base.wait_records import OpenWait
from runtime.status.pulse import IDLE, MAX_TIME_USES, WORK
from runtime.worker.watcher import thread, time_sampler
from runtime.worker.watcher.time_sampler import TimeSampler

WAIT = ("wait", "reward.score()")


def sample_in_fake_time(find_use, duration_s):
    """Sample as the watcher does. Return the sums and the number of samples."""
    sampler = TimeSampler(0.0, 0.0)
    now = 0.0
    next_pulse_at = 1.0
    count = 0
    while now < duration_s:
        now = min(next_pulse_at, sampler.due_at)
        sampler.add(find_use(now), now, cpu_s=0.0, late_s=0.0, cost_s=0.0)
        count += 1
        if now == next_pulse_at:
            next_pulse_at += thread._choose_pulse_interval()
    return sampler.seconds_by_use, count


@pytest.fixture(autouse=True)
def seeded_chance(monkeypatch):
    chance = random.Random(0).random
    monkeypatch.setattr(time_sampler, "draw_chance", chance)
    monkeypatch.setattr(thread, "draw_chance", chance)


@pytest.mark.parametrize("period_s", [0.02, 0.1, 0.425, 0.85, 1.0, 7.0, 60.0])
def test_a_share_is_within_three_points_after_five_minutes(period_s):
    sums, _ = sample_in_fake_time(lambda now: WAIT if now / period_s % 1 < 0.4 else WORK, 300)
    assert sums[WAIT] / sum(sums.values()) == pytest.approx(0.4, abs=0.03)


def test_a_quiet_or_an_old_worker_is_sampled_only_for_its_pulses():
    _, count = sample_in_fake_time(lambda now: WORK if 5 < now < 7 else IDLE, 100)
    assert count < 100 / 0.7

    sampler = TimeSampler(0.0, 0.0)
    for number, use in enumerate([WORK, WAIT] * 3):
        sampler.add(use, 3600.0 + number, cpu_s=0.0, late_s=0.0, cost_s=0.0)
    assert sampler.due_at == math.inf


@pytest.mark.parametrize(("cpu_s", "expected"), [(4.0, {WORK: 4, WAIT: 1}), (0.0, {WAIT: 5})])
def test_the_time_in_which_the_gil_was_held_is_work(cpu_s, expected):
    sampler = TimeSampler(0.0, 0.0)
    sampler.add(WAIT, 5.0, cpu_s, late_s=4.0, cost_s=0.0)
    assert sampler.seconds_by_use == expected


def test_ever_new_names_push_out_only_those_that_are_over():
    sampler = TimeSampler(0.0, 0.0)
    for second in range(1, 201):
        sampler.add(("phase", str(second)) if second % 2 else WORK, second, 0.0, 0.0, 0.0)
    assert len(sampler.seconds_by_use) == MAX_TIME_USES
    assert sampler.seconds_by_use[WORK] == 100


def test_only_waits_that_hold_the_worker_up_count(monkeypatch):
    monkeypatch.setattr(waits, "_open_waits", {})
    opened = []

    def open_wait(what, handler=None):
        token = waits.current_handler.set(handler)
        opened.append(waits.Wait(lambda: [OpenWait("other", what)]))
        waits.current_handler.reset(token)

    class Handler(SimpleNamespace):
        __hash__ = object.__hash__

    prefetcher = threading.Thread(target=open_wait, args=("prefetch",))
    prefetcher.start()
    prefetcher.join()
    open_wait("reward", Handler(is_handler_running=True))
    assert waits.find_wait_of_program() is None
    assert waits.find_wait_of_all_handlers(running_count=1).what == "reward"
    assert waits.find_wait_of_all_handlers(running_count=2) is None

    open_wait("batch")
    assert waits.find_wait_of_program().what == "batch"
