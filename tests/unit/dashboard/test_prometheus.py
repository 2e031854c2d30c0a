"""`/metrics`, as Prometheus' own parser reads it."""

from __future__ import annotations

import math

from prometheus_client.parser import text_string_to_metric_families
from prometheus_client.samples import Sample

from runtime.dashboard.overview import JobSnapshot
from runtime.dashboard.prometheus import format_metrics
from runtime.diagnosis.verdicts import Verdict
from runtime.status.records import JobStatus
from tests.support.simulated_job import make_large_snapshot, make_worker


def parse(snapshot: JobSnapshot | None) -> dict[str, list[Sample]]:
    families = text_string_to_metric_families(format_metrics("j", snapshot).decode())
    return {family.name.removeprefix("peer_runtime_"): family.samples for family in families}


def test_any_name_of_a_metric_stays_one_label() -> None:
    metrics = {'a"} 1\nforged 2': 1.0, "back\\": math.inf, "\x1b\r\udcff": math.nan, "é/x": 2.0}
    status = JobStatus("running", None, 0, {"a": [make_worker("a", 0, metrics=metrics)]})
    samples = parse(JobSnapshot(status, Verdict("none")))
    values = {sample.labels["metric"]: str(sample.value) for sample in samples["reported"]}
    assert values == {
        'a"} 1\\nforged 2': "1.0",
        "back\\": "inf",
        "\\x1b\\r\\udcff": "nan",
        "é/x": "2.0",
    }
    assert "forged" not in samples
    assert samples["worker_cpu_percent"] == [], "what is not known has no sample"


def test_the_verdict_its_culprit_and_the_queues_are_gauges() -> None:
    samples = parse(make_large_snapshot())
    assert [each.labels["verdict"] for each in samples["verdict"] if each.value] == ["hang"]
    culprits = [each.labels["worker"] for each in samples["worker_culprit"] if each.value]
    assert culprits == ["trainer-205"]
    assert [each.value for each in samples["queue_items"]] == [4096]


def test_a_job_that_cannot_be_asked_is_only_down() -> None:
    assert parse(None) == {"up": [Sample("peer_runtime_up", {"job_id": "j"}, 0)]}
