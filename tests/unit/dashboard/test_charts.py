"""The order of the dashboard's charts, and how each shows all workers."""

import math

from runtime.dashboard.charts import build_charts
from runtime.status.history.curves import Curve, CurvePoint, JobCurves, ReplacedPoints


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
    assert [chart["is_folded"] for chart in charts] == [False, False, False, True]


def make_losses(count: int) -> list[Curve]:
    """Return losses that fall from 10, so that a later spike is no worker's highest value."""
    steps = list(range(0, 5000, 10))
    return [
        Curve(f"t-{rank}", "t", rank, "loss", "step", steps, [10 / (1 + step) for step in steps])
        for rank in range(count)
    ]


def test_each_of_eight_workers_has_a_line():
    [chart] = build_charts(JobCurves(make_losses(8)))["charts"]
    assert (len(chart["lines"]), chart["band"]["count"]) == (8, 0)


def test_every_spike_and_nan_of_many_workers_is_drawn_with_its_worker():
    curves = make_losses(40)
    curves[20].values[100] = 3.0
    curves[30].values[200] = 5.0
    curves[31].values[250] = -1.0
    for rank in (35, 36):
        curves[rank].values[300:] = [math.nan] * 200
    [chart] = build_charts(JobCurves(curves))["charts"]
    assert {(1000, 3.0, "t-20"), (2000, 5.0, "t-30")} <= set(chart["band"]["highest"])
    assert (2500, -1.0, "t-31") in chart["band"]["lowest"]
    [nan] = chart["non_finite"]
    assert (nan["x"], nan["y"], nan["workers"]["text"]) == (3000, "nan", "t-[35-36]")

    [own] = build_charts(JobCurves(curves), worker="t-20")["charts"]
    assert [(line["worker"], len(line["points"])) for line in own["lines"]] == [("t-20", 500)]


def test_what_a_restart_has_replaced_is_drawn_for_any_rank():
    curves = make_losses(10)
    for rank in (0, 9):
        points = [CurvePoint(0, 6000, 50.0), CurvePoint(0, 6001, math.nan)]
        curves[rank].replaced = [ReplacedPoints(2, points)]
    [chart] = build_charts(JobCurves(curves))["charts"]
    [(attempt, replaced)] = chart["lines"][0]["replaced"]
    assert (attempt, replaced[0]) == (2, (6000, 50.0))
    assert (6000, 50.0, "t-9") in chart["band"]["highest"]
    assert [(each["x"], each["attempt"]) for each in chart["non_finite"]] == [(6001, 2)]


def test_hundreds_of_charts_get_fewer_lines_and_the_rest_is_in_the_panels():
    curves = [
        Curve(f"a{number}-{rank}", f"a{number}", rank, "loss", "step", [1], [1.0])
        for number in range(600)
        for rank in range(2)
    ]
    document = build_charts(JobCurves(curves))
    assert sum(len(chart["lines"]) for chart in document["charts"]) == 512
    assert document["notes"] == ["The workers' panels have 88 more charts."]
