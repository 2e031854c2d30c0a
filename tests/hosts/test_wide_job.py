"""What an RL job with many engines costs, in counts and not in time."""

from __future__ import annotations

import pytest

from bench import width_fetch, width_loop


@pytest.mark.timeout(600)
def test_a_steady_step_with_ten_engines_forms_no_group_and_opens_no_connection(hosts, tmp_path):
    loop = width_loop.Loop(
        hosts_per_role=1,
        trainers_per_host=2,
        engines_per_host=10,
        side=128,
        warm_up_steps=2,
        steady_steps=3,
        step_s=0,
        longest_call_s=0.02,
    )

    # The job itself fails if a weight is wrong or stale, or if a prompt is not trained once.
    counts = width_loop.measure_loop(hosts, tmp_path, loop)

    assert counts[width_loop.FIRST_GROUPS] == loop.engines
    assert counts[width_loop.GROUPS] == 0
    assert counts[width_loop.CONNECTIONS] == 0
    # A trainer makes one request for a version, and an engine four. The limits leave room for an
    # update that begins before the counted steps and ends in them.
    assert 1 <= counts[width_loop.TRAINER_REQUESTS] <= 2
    assert 0 < counts[width_loop.ENGINE_REQUESTS] <= 8
    assert 0 < counts[width_loop.ENGINE_CALLS] <= 10 * loop.trainers
    assert 0 < counts[width_loop.ENGINE_HOST_MODELS] <= 1.5 * loop.engines
    hosts.assert_empty()


@pytest.mark.timeout(600)
def test_a_host_that_fetches_for_eight_engines_receives_one_model(hosts, tmp_path, monkeypatch):
    monkeypatch.setenv("BENCH_SCALE", "0.3")
    figures = width_fetch.measure_fetch(hosts, tmp_path, width_fetch.PER_HOST)
    assert 1 <= figures[width_fetch.MODELS] <= 1.1
