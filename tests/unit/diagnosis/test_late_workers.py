"""From the workers' pulses to those that are late at barriers now, in fake time."""

import random
from collections import Counter

import pytest

from runtime.base.awake_clock import AwakeClock
from runtime.diagnosis.activity import ActivityTracker, Sample
from runtime.diagnosis.looks import WorkerActivity
from runtime.diagnosis.slowness.late_workers import LateWorkerFinder
from runtime.diagnosis.worker_state import Pulse
from runtime.status.pulse import MAX_TIME_USES


class Role:
    """Eight workers that their agent samples each second, and the master every five."""

    def __init__(self):
        self.clock = AwakeClock(1.0)
        identities = [WorkerActivity(f"t-{rank}", "t", rank, "h1", rank) for rank in range(8)]
        self.trackers = [ActivityTracker(identity, 0.0, self.clock) for identity in identities]
        self.sums = [Counter() for _ in identities]
        self.finder = LateWorkerFinder()
        self.now = 0
        self.barriers = 0

    def run(self, seconds, get_wait, step_s=1, phase="", is_held=lambda: False):
        """Return the late ranks at each check. `get_wait` gives a rank's wait in this second.

        Each step ends with a barrier, which the workers pass unless it `is_held`.
        """
        findings = []
        for _ in range(seconds):
            self.now += 1
            self.clock.tick(self.now)
            step = self.now // step_s
            if self.now % step_s == 0 and not is_held():
                self.barriers += 1
            for rank, (tracker, sums) in enumerate(zip(self.trackers, self.sums, strict=True)):
                sums["wait", f"barrier 'step {step}'"] += get_wait(rank)
                recent = dict(list(sums.items())[-MAX_TIME_USES:])
                pulse = Pulse(
                    self.now, seconds_by_use=recent, phase=phase, barriers_passed=self.barriers
                )
                tracker.add(Sample(self.now, step, pulse))
            if self.now % 5 == 0:
                late = self.finder.update([tracker.describe() for tracker in self.trackers])
                findings.append([worker.rank for worker in late])
        return findings


def wait_for(*late_ranks, share=0.8):
    return lambda rank: 0.0 if rank in late_ranks else share


@pytest.mark.parametrize("share", [0.5, 0.8, 1.0])
def test_the_name_follows_the_worker_that_is_late_now(share):
    role = Role()
    assert role.run(155, wait_for(2, share=share))[-1] == [2]
    findings = role.run(25, wait_for(5, share=share))
    assert findings[-1] == [5]
    assert not any(2 in ranks for ranks in findings)
    assert role.run(20, wait_for(share=0.0))[-1] == []


def test_several_workers_can_be_late():
    assert Role().run(30, wait_for(2, 3))[-1] == [2, 3]


def test_a_worker_stays_named_through_steps_of_a_minute():
    role = Role()
    findings = role.run(600, lambda rank: float(rank != 4 and role.now % 60 >= 45), step_s=60)
    assert findings[-60:] == [[4]] * 60


@pytest.mark.parametrize("share", [0.1, 0.3, 0.7])
def test_uneven_steps_name_nobody(share):
    dice = random.Random(0)
    assert not any(Role().run(600, lambda rank: float(dice.random() < share)))


@pytest.mark.parametrize("begins_at", range(100, 105))
@pytest.mark.parametrize("save_s", [12, 45, 300])
def test_a_rank_that_saves_now_and_then_is_not_late(begins_at, save_s):
    role = Role()

    def is_saving():
        return begins_at <= role.now % 500 < begins_at + save_s

    findings = role.run(1000, lambda rank: float(rank != 0 and is_saving()), is_held=is_saving)
    assert not any(findings)


def test_a_late_worker_is_forgotten_when_no_more_barriers_come():
    role = Role()
    assert role.run(30, wait_for(2))[-1] == [2]
    assert role.run(20, wait_for(share=0.0), is_held=lambda: True)[-1] == []


def test_a_worker_in_a_phase_is_not_late():
    assert not any(Role().run(60, wait_for(0), phase="evaluation"))
