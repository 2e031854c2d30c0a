"""Samples of what workers wait for become a sentence for each role."""

from runtime.diagnosis.looks import WorkerActivity
from runtime.diagnosis.waiting_shares import describe_waiting_shares, sample_waits


def sample(role, *waits, idle_s=0.0):
    return sample_waits(
        WorkerActivity(f"{role}-{rank}", role, rank, "h1", 7, idle_s=idle_s, waiting_for=what)
        for rank, what in enumerate(waits)
    )


def test_a_role_is_described_by_what_it_waits_for_most():
    samples = [sample("rollout", "reward.score()", "")] * 12
    samples += [sample("rollout", "room in queue 'samples'", "a collective")] * 7
    samples += [sample("rollout", "lock 'a'", "")]
    assert describe_waiting_shares(samples) == [
        "rollout waits about 30 % of the time for reward.score(), "
        "and about 20 % of the time for room in queue 'samples'"
    ]


def test_few_samples_and_the_wait_for_the_first_work_say_nothing():
    assert describe_waiting_shares([sample("trainer", "reward.score()")] * 3) == []
    assert describe_waiting_shares([sample("trainer", "reward.score()", idle_s=None)] * 30) == []
