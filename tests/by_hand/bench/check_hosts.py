"""The runs of the benchmarks that need hosts: that they work, not what they find."""

from __future__ import annotations

import pytest

from bench import batches, hosts_work, timing, weights
from bench import hosts as between_hosts

pytestmark = pytest.mark.timeout(240)


@pytest.mark.timeout(600)
def test_weights_arrive_between_hosts(hosts, tmp_path, monkeypatch):
    monkeypatch.setenv("BENCH_SCALE", "0.01")
    assert weights.run_on_test_hosts(hosts, tmp_path, "sender", 2)[timing.WHOLE_STEP] > 0


@pytest.mark.timeout(600)
def test_each_row_between_hosts_gets_a_figure(hosts, tmp_path, monkeypatch):
    monkeypatch.setenv("BENCH_SCALE", "0.01")
    commands = between_hosts.prepare_our_job(tmp_path)
    with between_hosts.start_system(between_hosts.OURS, commands, hosts, tmp_path) as system:
        figures = dict(system.measure_cases())
        for case in between_hosts.PAUSED_ROWS:
            figures |= system.measure_after_pause(case)
    paused = {row.name for row in between_hosts.PAUSED_ROWS.values()}
    counted = {between_hosts.BUSIEST_THREAD, between_hosts.PUT_TRAFFIC}
    assert set(figures) == set(hosts_work.CASES) | paused | counted
    assert all(value > 0 for value in figures.values())
    hosts.assert_empty()


def test_a_batch_of_futures_crosses_the_network_once(hosts, tmp_path, monkeypatch):
    monkeypatch.setenv("BENCH_SCALE", "0.01")
    figures = batches.measure_loop(hosts, tmp_path, batch_size=800, uses_put=True)
    assert 1 <= figures[batches.TRAFFIC] < 1.5
