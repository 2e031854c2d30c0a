"""Turn a survey into findings. This module does no I/O."""

from __future__ import annotations

from collections.abc import Iterable

from runtime.check.judging_hosts import judge_hosts
from runtime.check.judging_jobs import judge_jobs
from runtime.check.records import Check, Finding, Status, Survey


def judge(survey: Survey) -> list[Finding]:
    """Return all findings, in the order of the table's rows."""
    findings = [*judge_hosts(survey.hosts), *judge_jobs(survey)]
    return sorted(findings, key=lambda finding: list(Check).index(finding.check))


def has_failed(findings: Iterable[Finding]) -> bool:
    """Return whether any check has failed. Warnings do not count."""
    return any(finding.status is Status.FAILED for finding in findings)
