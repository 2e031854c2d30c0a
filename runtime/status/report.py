"""The last words of a launch: the failure box, and progress in words.

Records of what happened go in, text comes out. The box tells of the first
failure in full (when, which role and rank, where, how it ended and what speaks for it, traceback, last
lines, where the logs are); what failed only after it gets a line each, so that the cause is never
buried under its consequences.
"""

from __future__ import annotations

import re
import signal
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from runtime.control.failures import Death
from runtime.errors import join_names

MIN_WIDTH = 40
MAX_TRACEBACK_LINES = 60
MAX_LAST_LINES = 20
MAX_FOLLOW_ONS = 16
MAX_LINE = 2000


@dataclass(frozen=True)
class Outcome:
    """How a job ended. `code` is its exit code; `summary` says it in words ("failed after 2 restarts", "stopped by
    Ctrl-C"), `detail` in more. `failures`: the first, then those that followed.

    `checkpoints` has the lines that say what each role of a stopped job has saved.
    """

    code: int = 0
    summary: str = "finished"
    job_id: str = ""
    job_name: str = ""
    failures: tuple[Death, ...] = ()
    detail: str = ""
    log_dir: str = ""
    restarts: int = 0
    checkpoints: tuple[str, ...] = ()

    @property
    def reason(self) -> str:
        """In one line, why the job did not finish; "" if it did."""
        if self.failures:
            first = self.failures[0]
            return f"{first.name} on {first.host}: {describe_cause(first)}"
        return (self.detail or self.summary) if self.code else ""


# Words


def get_own_command() -> str:
    """Our command, spelt as the user has."""
    return "peer-runtime" if sys.argv[0].endswith("peer-runtime") else "python -m runtime"


def describe_cause(failure: Death) -> str:
    """In a few words how it ended: "KeyError: 'x'", "exit code 3", "SIGKILL", "host unreachable"."""
    if failure.error:
        return _clipped(_exception(failure.error), 200)
    if failure.signal or not failure.pid:
        return failure.cause
    shells = {128 + number: f" (128 + {number.name})" for number in signal.Signals}
    return f"exit code {failure.code}{shells.get(failure.code, '')}"


def _when(failure: Death) -> str:
    return datetime.fromtimestamp(failure.at).strftime("%H:%M:%S.%f")[:-3]


_HINTS = {
    int(signal.SIGKILL): "killed from outside, or by the kernel for want of memory",
    int(signal.SIGSEGV): "invalid memory access in native code",
    int(signal.SIGBUS): "bus error: often /dev/shm or a mapped file is full",
    int(signal.SIGILL): "illegal instruction: a library built for another processor",
    int(signal.SIGFPE): "arithmetic error in native code",
    int(signal.SIGABRT): "native code gave up: see its last lines",
    int(signal.SIGTERM): "somebody asked it to stop",
    int(signal.SIGPIPE): "wrote to a pipe that nobody reads",
}


def describe_waiting(names: list[str], limit: int = 8) -> str:
    """ "waiting for 3 ranks: trainer-0, trainer-1, evaluator-0"; long lists are counted."""
    return (
        f"waiting for {len(names)} rank{'' if len(names) == 1 else 's'}: {join_names(names, limit)}"
    )


def describe_restart(event: Mapping[str, Any]) -> str:
    """What the event "restarting" says, in words."""
    failure, names = event["failure"], event["names"]
    what = names[0] if len(names) == 1 else f"all {len(names)} of {event['role']}"
    if failure is None:
        return f"restarting {what} on {join_names(event['hosts'], 4)}"
    how = describe_cause(Death.of(failure)) if failure.get("error") else failure["cause"]
    why = "; ".join(filter(None, (how, failure.get("evidence"))))
    return (
        f"{failure['name']} failed ({why}): restarting {what}, "
        f"attempt {event['attempt']} of {event['max']}"
    )


# The box


def format_failure_box(outcome: Outcome, width: int = 80, took: str = "") -> str:
    """The text for the end of a job that did not finish; "" for one that did.

    Our own words fit `width` (at least 40) columns. Paths and the program's lines stay whole, to be copied.
    """
    if not outcome.code:
        return ""
    width = max(MIN_WIDTH, width)
    lines = [_rule(f" job {_job_words(outcome)} {outcome.summary} ", width, "═")]
    if outcome.detail:
        lines += _wrapped(outcome.detail, width)
    lines += format_checkpoint_lines(outcome)
    if outcome.failures:
        lines += _first(outcome.failures[0], outcome, width)
    elif outcome.log_dir:
        lines += _logs(outcome.log_dir)
    lines += _follow_ons(outcome.failures[1:], width)
    lines += _field("took", took, width) if took else []
    lines += _field("exit code", str(outcome.code), width)
    lines.append("═" * width)
    return "\n".join(lines) + "\n"


def format_checkpoint_lines(outcome: Outcome) -> list[str]:
    """Say whether checkpoints were committed during the stop. Paths stay whole, to be copied."""
    return [f"checkpoint {_whole(line)}" for line in outcome.checkpoints]


def _job_words(outcome: Outcome) -> str:
    name, job_id = outcome.job_name, outcome.job_id
    if name and job_id and name != job_id:
        return f"{job_id} ({name})"
    return job_id or name or "?"


def _first(failure: Death, outcome: Outcome, width: int) -> list[str]:
    where = f"{failure.role} rank {failure.rank} on {failure.host}"
    if failure.pid:
        where += f", pid {failure.pid}"
    if failure.at:
        where += f", at {_when(failure)}"
    if failure.incarnation:
        where += f", attempt {failure.incarnation}"
    lines = _field("first", where, width)
    trace = failure.error.get("traceback", "").rstrip()
    exception = _exception(failure.error) if failure.error else ""
    lines += [f"{'cause':<10} {_whole(exception)}"] if exception else []
    if failure.signal or not exception:
        lines += _field("then" if exception else "cause", _cause_words(failure), width)
    frames = "" if trace in exception else trace.removesuffix(f"\n{exception}")
    lines += _block("traceback", _tail(frames, MAX_TRACEBACK_LINES))
    lines += _block("last lines", _last(_untold(failure.last_lines, trace), MAX_LAST_LINES))
    log_dir = failure.log_dir or outcome.log_dir
    return lines + (_logs(log_dir) if log_dir else [])


def _exception(error: Mapping[str, str]) -> str:
    """Its type and the first line of its text. A `SyntaxError` shows the source before that."""
    kind, lines = error["type"].removeprefix("__main__."), error["message"].splitlines() or [""]
    return next((line for line in lines if line.startswith(kind)), f"{kind}: {lines[0]}")


def _cause_words(failure: Death) -> str:
    words = describe_cause(failure)
    if failure.signal:
        words = f"killed by {failure.cause} (signal {failure.signal})"
        if not failure.evidence and failure.signal in _HINTS:
            words += f": {_HINTS[failure.signal]}"
    return "; ".join(filter(None, (words, failure.evidence)))


def _untold(last_lines: Sequence[str], trace: str) -> list[str]:
    """Those that are no part of the traceback. torch prints that with the rank before each line."""
    told = {"", *map(str.strip, _clean(trace).splitlines())}
    return [
        line
        for line in last_lines
        if re.sub(r"^\[rank\d+\]:", "", _clean(line)).strip() not in told
    ]


def _follow_ons(failures: Sequence[Death], width: int) -> list[str]:
    if not failures:
        return []
    lines = [
        f"{failure.name} on {failure.host}: {describe_cause(failure)}"
        + (f" at {_when(failure)}" if failure.at else "")
        for failure in failures[:MAX_FOLLOW_ONS]
    ]
    if len(failures) > MAX_FOLLOW_ONS:
        lines.append(f"… and {len(failures) - MAX_FOLLOW_ONS} more")
    # One line each, whatever the width: what is cut off stands in the logs.
    return ["after it", *(_clipped(f"  {line}", width) for line in lines)]


# Text within a width


def _rule(title: str, width: int, line: str) -> str:
    title = _clipped(_clean(title), width - 4)
    return line * 2 + title + line * (width - 2 - _columns(title))


def _logs(path: str) -> list[str]:
    return [f"{'logs':<10} {_clean(path)}"]


def _field(name: str, text: str, width: int) -> list[str]:
    lines = _wrapped(text, width - 11)
    return [f"{name if number == 0 else '':<10} {line}" for number, line in enumerate(lines)]


def _block(name: str, lines: Sequence[str]) -> list[str]:
    return [name, *(f"  {_whole(line)}" for line in lines)] if lines else []


def _whole(line: str) -> str:
    return _clean(
        line if len(line) <= MAX_LINE else f"{line[:MAX_LINE]} … {len(line) - MAX_LINE} more"
    )


def _tail(text: str, limit: int) -> list[str]:
    """The first few and the last lines of a traceback; a deep recursion is cut in its middle."""
    lines = text.rstrip().splitlines()
    if len(lines) <= limit:
        return lines
    head = limit // 4
    dropped = len(lines) - limit + 1
    return [*lines[:head], f"  … {dropped} lines more …", *lines[len(lines) - (limit - head - 1) :]]


def _last(lines: Sequence[str], limit: int) -> list[str]:
    if len(lines) <= limit:
        return list(lines)
    return [f"… {len(lines) - limit} lines more in the log", *lines[-limit:]]


def _clean(text: str) -> str:
    """Text without control characters, colours included: the box is also read from files. What is no Unicode
    (the bytes of a file name) is escaped."""
    text = text.encode(errors="backslashreplace").decode()
    text = re.sub(r"\x1b(\[[0-?]*[ -/]*[@-~]|\][^\x07\x1b]*(\x07|\x1b\\)|[@-_])", "", text)
    text = text.expandtabs(4)
    return "".join(c if c.isprintable() or c == "\n" else "\ufffd" for c in text)


def _columns(text: str) -> int:
    """How wide a terminal shows `text`."""
    if text.isascii():
        return len(text)
    from unicodedata import combining, east_asian_width

    return sum(2 if east_asian_width(c) in "WF" else 0 if combining(c) else 1 for c in text)


def _wrapped(text: str, width: int) -> list[str]:
    """`text` in lines of at most `width` columns; broken after spaces where there are any."""
    lines: list[str] = []
    for line in _clean(text.rstrip()).split("\n"):
        rest = line.rstrip()
        while _columns(rest) > width:
            cut = _fitting(rest, width)
            space = rest.rfind(" ", width // 2, cut + 1)
            cut = space if space > 0 else cut
            lines.append(rest[:cut].rstrip())
            rest = rest[cut:].lstrip()
        lines.append(rest)
    return lines


def _fitting(text: str, width: int) -> int:
    """How many characters of `text` fit; at least one."""
    used = 0
    for number, character in enumerate(text):
        used += _columns(character)
        if used > width:
            return max(1, number)
    return len(text)


def _clipped(text: str, width: int) -> str:
    text = _clean(text).replace("\n", " ")
    return text if _columns(text) <= width else text[: _fitting(text, width - 1)] + "…"
