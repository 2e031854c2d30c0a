"""What the end of a job means for the box and the exit code, and how that travels.

The first agent makes an `Outcome` of the control plane's last word, with the last lines of workers that failed
on other hosts, which the agents there add. It keeps it in the job's log folder for who asks later.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterable, Mapping
from dataclasses import asdict, replace
from typing import Any

from runtime.control.failures import HOST_LOST, TIMED_OUT, USAGE, Death
from runtime.processes.spawn import name_signal
from runtime.status.records import EndedJob
from runtime.status.report import Outcome

FILE = "outcome.json"
FORMAT = 2
"""Of the files about a job. Those without a number are format 1."""


def list_failures(end: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Of a job's end, the first failure and those after it."""
    return [end["first"], *end["others"]] if end.get("first") else []


def build_outcome(
    end: Mapping[str, Any], base: Outcome, added: Iterable[Mapping[str, Any]] = ()
) -> Outcome:
    """A job's end (`control.answers.end`) as an outcome. `base` says what is known of the job beside it, `added` are failures
    with what other hosts know of them."""
    known = {(failure["name"], failure["incarnation"]): failure for failure in added}
    told = tuple(
        Death.of(known.get((failure["name"], failure["incarnation"]), failure))
        for failure in list_failures(end)
    )
    code, reason = end["code"], end["reason"]
    if code == 0:
        return base
    if told:
        after = f" after {base.restarts} restart{'s' * (base.restarts > 1)}" * bool(base.restarts)
        return replace(base, code=code, summary=f"failed{after}", failures=told, detail=reason)
    summary = {
        USAGE: "could not start",
        HOST_LOST: "lost a host",
        TIMED_OUT: "ran longer than --timeout",
    }.get(code)
    return replace(
        base,
        code=code,
        summary=summary or reason,
        detail=reason if summary else "",
        checkpoints=tuple(end.get("checkpoints", ())),
    )


def decode_outcome(state: Mapping[str, Any]) -> Outcome:
    """The outcome of which `asdict` has made `state`."""
    values = {key: state[key] for key in Outcome.__dataclass_fields__ if key in state}
    values["failures"] = tuple(map(Death.of, state["failures"]))
    values["checkpoints"] = tuple(state.get("checkpoints", ()))  # Older files have none.
    return Outcome(**values)


def _migrated(record: dict[str, Any]) -> dict[str, Any]:
    """An `outcome.json` of format 1 as format 2."""
    for old in record["failures"]:
        old |= {key: old[key] or 0 for key in ("pid", "code", "signal")}
        old["name"], old["incarnation"] = f"{old['role']}-{old['rank']}", old["restart_count"]
        old["cause"] = name_signal(old["signal"]) if old["signal"] else old["reason"]
        old["error"] = old["error"] | {"type": old["error"]["type_name"]} if old["error"] else {}
        old["evidence"] = "; ".join(old["evidence"])
    return record | {"summary": record["end"].replace("_", " ")}


def store_outcome(outcome: Outcome, peer: str, folder: str = "") -> None:
    """Write it into the job's log folder, or that `folder`. `peer`: the first agent, which tells this job from an
    earlier one of its id. Raises `OSError`."""
    path = os.path.join(folder or outcome.log_dir, FILE)
    with open(path + ".new", "w", encoding="utf-8") as file:
        json.dump({"format": FORMAT, "peer": peer, **asdict(outcome)}, file, indent=1)
    os.replace(path + ".new", path)


def read_stored_outcome(folder: str, peer: str) -> EndedJob | None:
    """What `store_outcome` wrote there for the job of that first agent, and when. None where there is nothing that can be
    read."""
    path = os.path.join(folder, FILE)
    try:
        with open(path, encoding="utf-8") as file:
            record = json.load(file)
            at = os.fstat(file.fileno()).st_mtime
        record = record if "format" in record else _migrated(record)
        return EndedJob(decode_outcome(record), at) if record.pop("peer") == peer else None
    except (OSError, ValueError, TypeError, KeyError, AttributeError):
        return None
