"""The turns of the measurements in `bench/`, each with few repetitions: that they work, not what
they find.
"""

from __future__ import annotations

import pytest

from bench import (
    busy,
    busy_model,
    busy_work,
    cache,
    calls,
    checkpoint,
    common,
    coordination,
    endurance,
    launch,
    long_run,
    recovery,
    rollouts,
    samples,
    scale,
    watching,
)

pytestmark = pytest.mark.timeout(240)


def test_a_job_that_fails_ends_the_turn_with_its_last_lines() -> None:
    with pytest.raises(RuntimeError, match=r"exit 2: .*no module of that name"):
        common.run_job(common.format_role("driver", "no_such_module:main", driver=True))


def test_the_time_lost_to_a_fault_includes_the_redone_steps() -> None:
    # Steps take 1 s. Step 5 fails at its beginning, and 7 s later the ranks have restored step 2.
    stamps = [recovery.Stamp("step", step, step, 1, 0) for step in (1, 2, 3, 4)]
    stamps.append(recovery.Stamp("fault", 4, 5, 1, 0))
    stamps.append(recovery.Stamp("restored", 11, 2, 1, 1))
    stamps += [recovery.Stamp("step", 9 + step, step, 1, 1) for step in (3, 4, 5, 6)]
    assert recovery.compute_costs(stamps) == [recovery.Cost(lost_s=9, restart_s=8, redone_steps=2)]


def test_a_start_and_a_restart_are_timed(monkeypatch):
    monkeypatch.setenv("BENCH_SCALE", "0.01")
    figures = launch.measure("runtime", launch.CASES["nothing"], "cpu", common.make_environment())
    assert figures[launch.START] > 0
    assert figures[launch.RESTART] > 0


@pytest.mark.filterwarnings("ignore:torch.distributed is disabled")
def test_the_stager_of_dcp_serves_several_saves(tmp_path):
    import torch

    state = {"layer0": torch.zeros(4)}
    side = checkpoint.Torch(state, tmp_path / "saves")
    side.later_wait()
    state["layer0"].fill_(2)
    side.later_wait()
    state["layer0"].zero_()
    side.load()
    assert state["layer0"].tolist() == [2, 2, 2, 2]


def test_our_side_of_the_calls_gives_a_figure_for_each_row(monkeypatch):
    monkeypatch.setenv("BENCH_SCALE", "0.01")
    figures = calls.measure_ours()
    assert len(figures) == 5
    assert all(value > 0 for value in figures.values())


@pytest.mark.timeout(180)
@pytest.mark.parametrize("part", [samples, coordination])
def test_a_job_of_all_sides_gives_each_row_its_ratios(part, monkeypatch):
    monkeypatch.setenv("BENCH_SCALE", "0.01")
    rows = part.measure_rows(turns=1)
    assert all(row.format_ratio(peer) for row in rows for peer in row.peers)


def test_a_watched_step_is_measured(monkeypatch):
    monkeypatch.setenv("BENCH_SCALE", "0.01")
    assert watching.measure(is_watched=True)["step, ms"] > 0


def test_our_side_of_the_rollouts_gives_its_figures(monkeypatch):
    monkeypatch.setenv("BENCH_SCALE", "0.01")
    figures = {**rollouts.measure_loop(64, overtakes=True), **rollouts.measure_affinity(300)}
    assert len(figures) == 3
    assert all(value > 0 for value in figures.values())


def test_the_busy_share_is_measured_in_a_job_and_in_the_model():
    case = busy_work.Case("reasoning", "raise", steps=3)
    assert 0 < busy.measure_job(case, speedup=200) <= 100
    on_policy = busy_model.model_busy_share(case._replace(prefetch=0), max_age=8)
    assert 0 < on_policy < busy_model.model_busy_share(case, max_age=8) <= 100


def test_a_long_run_with_failures_is_played_in_virtual_time():
    figures = long_run.measure_run("single", steps=100, seed=0)
    assert 0 < figures["last"] <= 100
    assert figures["tries"] >= 7


@pytest.mark.timeout(180)
def test_the_whole_life_of_a_small_job_is_played_against_a_real_agent(monkeypatch):
    monkeypatch.setenv("BENCH_SCALE", "0.01")
    rows = scale.measure_rows()
    assert not rows[0].figures.errors
    assert all("growth" in row.cells for row in rows)


def test_a_corpus_that_fits_the_simulated_cache_is_unpacked_once():
    costs = cache.measure(cache.Case("jsonl.gz", 0.5, 1, "default shuffle"))
    assert costs["first launch, written"] == costs["first launch, peak"] > 0
    assert costs["restart, written"] == 0


def test_the_row_of_a_leaking_process_shows_what_grows():
    samples = [
        endurance.Sample(step, "agent", 2000 * step, step // 500, 9, step**2 / 1e6)
        for step in range(1000, 2000, 100)
    ]
    row = endurance.describe_process(samples)
    assert row == ["agent", "4", "2000", "2 → 3", "9 → 9", "2.40 → 3.40"]
