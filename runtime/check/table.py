"""Show findings as one table, in which hosts with the same finding share a row."""

from __future__ import annotations

import re
import textwrap
from collections import Counter, defaultdict
from collections.abc import Sequence
from itertools import chain, zip_longest
from typing import NamedTuple

from runtime.base.text.phrases import format_count
from runtime.check.records import Check, Finding, Status

_MAX_ROWS_PER_STATUS = 4
"""The most rows for one check and status. Further hosts share one last row."""
_HOSTS_COLUMN_WIDTH = 20
_MAX_HOST_LINES = 4
_MIN_DETAILS_WIDTH = 30
_LONGEST_TEXT = 400
_COLUMN_GAP = "  "


class _Row(NamedTuple):
    """One row of the table, before its cells are wrapped."""

    check: str
    status: str
    hosts: str
    details: str


def render(findings: Sequence[Finding], width: int) -> str:
    """Return the table and, below it, what to do about each failure and warning."""
    all_hosts = {finding.host for finding in findings}
    rows = [_Row("check", "result", "hosts", "details")]
    for check in Check:
        for status in Status:
            alike = [item for item in findings if item.check is check and item.status is status]
            rows += _make_rows(alike, len(all_hosts))
    lines = _lay_out_table(rows, width) + _format_advice(findings, width)
    return "\n".join(lines) + "\n"


def summarize(findings: Sequence[Finding]) -> str:
    """Describe in one line whether the check has passed."""
    counts = Counter(status for _, status in {(item.check, item.status) for item in findings})
    failures = counts[Status.FAILED]
    warnings = counts[Status.WARNING]
    text = f"{format_count(failures, 'check')} failed" if failures else "passed"
    if warnings:
        text += f", with {format_count(warnings, 'warning')}"
    return text


def compress_hosts(names: Sequence[str]) -> str:
    """Write host names as `--hosts` takes them: gpu01, gpu02 and gpu03 become gpu[01-03]."""
    runs: list[list[str]] = []
    for name in names:
        if runs and name == _increment_host_name(runs[-1][-1]):
            runs[-1].append(name)
        else:
            runs.append([name])

    words = []
    for run in runs:
        if len(run) == 1:
            words.append(run[0])
        else:
            prefix, first, suffix = _split_at_number(run[0])
            _, last, _ = _split_at_number(run[-1])
            words.append(f"{prefix}[{first}-{last}]{suffix}")
    return ", ".join(words)


def _split_at_number(name: str) -> tuple[str, str, str]:
    """Split a name around its last number, which is "" if it has none."""
    match = re.fullmatch(r"(.*?)(\d*)(\D*)", name)
    assert match is not None
    return match[1], match[2], match[3]


def _increment_host_name(name: str) -> str | None:
    prefix, number, suffix = _split_at_number(name)
    if not number:
        return None
    return prefix + str(int(number) + 1).zfill(len(number)) + suffix


def _make_rows(findings: Sequence[Finding], host_count: int) -> list[_Row]:
    """Make the rows of one check and status."""
    by_text = defaultdict(list)
    for finding in findings:
        by_text[finding.text].append(finding)
    groups = sorted(by_text.values(), key=len, reverse=True)

    rows = []
    for group in groups[:_MAX_ROWS_PER_STATUS]:
        rows.append(_make_row(group, _describe_findings(group), host_count))
    rest = list(chain.from_iterable(groups[_MAX_ROWS_PER_STATUS:]))
    if rest:
        rows.append(_make_row(rest, f"{len(rest)} more; --json has the details", host_count))
    return rows


def _make_row(group: Sequence[Finding], details: str, host_count: int) -> _Row:
    hosts = compress_hosts([finding.host for finding in group])
    if len(group) == host_count > 1:
        hosts = f"all {host_count}"
    status = group[0].status
    word = status.upper() if status is Status.FAILED else status
    return _Row(group[0].check, word, hosts, details)


def _describe_findings(group: Sequence[Finding]) -> str:
    """Join the text that these findings share and the range of their values."""
    # Replace control characters. The text may quote the output of a program on another host, which
    # must not send escape sequences to this terminal.
    text = "".join(letter if letter.isprintable() else " " for letter in group[0].text)
    text = textwrap.shorten(text, _LONGEST_TEXT, placeholder=" ... (--json has all)")
    values = [finding.value for finding in group if finding.value is not None]
    if not values:
        return text
    amount = _format_number(min(values))
    highest = _format_number(max(values))
    if highest != amount:
        amount += f" to {highest}"
    amount += f" {group[0].unit}"
    return f"{amount} ({text})" if text else amount


def _format_number(value: float) -> str:
    return f"{value:.0f}" if value >= 100 else f"{value:.3g}"


def _lay_out_table(rows: Sequence[_Row], width: int) -> list[str]:
    """Align the columns, and wrap hosts and details within theirs."""
    host_cells = [_wrap_hosts(row.hosts) for row in rows]
    widths = [
        max(len(row.check) for row in rows),
        max(len(row.status) for row in rows),
        max(map(len, chain.from_iterable(host_cells))),
    ]
    details_width = max(_MIN_DETAILS_WIDTH, width - sum(widths) - len(widths) * len(_COLUMN_GAP))

    lines = []
    previous_check = ""
    for row, hosts in zip(rows, host_cells, strict=True):
        check = "" if row.check == previous_check else row.check
        previous_check = row.check
        details = _wrap_text(row.details, details_width)
        for *cells, last in zip_longest([check], [row.status], hosts, details, fillvalue=""):
            padded = [cell.ljust(size) for cell, size in zip(cells, widths, strict=True)]
            lines.append(_COLUMN_GAP.join([*padded, last]).rstrip())
    return lines


def _wrap_hosts(hosts: str) -> list[str]:
    lines = _wrap_text(hosts, _HOSTS_COLUMN_WIDTH)
    if len(lines) > _MAX_HOST_LINES:
        return [*lines[: _MAX_HOST_LINES - 1], "and more"]
    return lines


def _format_advice(findings: Sequence[Finding], width: int) -> list[str]:
    """Give each piece of advice once, that for failures first."""
    advised = [finding for finding in findings if finding.advice]
    advised.sort(key=lambda finding: finding.status is not Status.FAILED)
    paragraphs = dict.fromkeys(f"{finding.check}: {finding.advice}" for finding in advised)
    if not paragraphs:
        return []

    lines = ["", "What to do"]
    for paragraph in paragraphs:
        first, *others = _wrap_text(paragraph, width - 2)
        lines.append(f"- {first}")
        lines += [f"  {line}" for line in others]
    return lines


def _wrap_text(text: str, width: int) -> list[str]:
    """Wrap at spaces only, so that names, paths and flags can be copied."""
    return textwrap.wrap(text, width, break_long_words=False, break_on_hyphens=False)
