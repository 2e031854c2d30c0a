"""The order of the dashboard's charts, and which are left out."""

from runtime.dashboard.charts import build_charts
from runtime.status.history.curves import Curve, JobCurves


def test_the_users_metrics_come_first_and_only_our_own_zeros_are_left_out():
    values_by_metric = {
        "rollouts/generate/skipped": [0, 0],
        "rollouts/generate/in_flight": [0, 8],
        "loss": [2, 1],
        "reward": [0, 0],
        "rollouts/skipped": [0, 0],
    }
    curves = [
        Curve("trainer-0", "trainer", 0, metric, "step", [1, 2], values)
        for metric, values in values_by_metric.items()
    ]
    charts = build_charts(JobCurves(curves))["charts"]
    shown = [chart["metric"] for chart in charts]
    assert shown == ["loss", "reward", "rollouts/skipped", "rollouts/generate/in_flight"]
    assert ["is_folded" in chart for chart in charts] == [False, False, False, True]
