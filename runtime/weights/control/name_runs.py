"""Write a list of workers briefly, since each of thousands of ranks may have to name all senders.

A *run* is the name of one worker, or stands for consecutive ranks, as "trainer-[0-511]" does.
Unlike `fold_names`, runs keep the order and the repetitions of a list.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from runtime.job import format_actor_name, parse_actor_name

_RANGE = re.compile(r"(.+)-\[([0-9]+)-([0-9]+)\]")


def shorten_names(names: Iterable[str]) -> tuple[str, ...]:
    """Return the runs that stand for a list of workers."""
    groups: list[list[str]] = []
    next_name = ""
    for name in names:
        if name == next_name:
            groups[-1].append(name)
        else:
            groups.append([name])
        role, rank = parse_actor_name(name)
        # Begin a run only at a name in the standard form. Expanding a run could not reproduce a
        # name such as "trainer-01".
        can_begin_run = bool(role) and name == format_actor_name(role, rank)
        next_name = format_actor_name(role, rank + 1) if can_begin_run else ""
    return tuple(_format_run(group) for group in groups)


def expand_runs(runs: Iterable[str]) -> tuple[str, ...]:
    """Return the workers for which `runs` stand."""
    names = []
    for run in runs:
        match = _RANGE.fullmatch(run)
        if match is None:
            names.append(run)
        else:
            ranks = range(int(match[2]), int(match[3]) + 1)
            names += [format_actor_name(match[1], rank) for rank in ranks]
    return tuple(names)


def includes_worker(runs: tuple[str, ...], worker: str) -> bool:
    """Return whether a worker is among `runs`, without expanding them."""
    if worker in runs:
        return True
    role, rank = parse_actor_name(worker)
    for match in map(_RANGE.fullmatch, runs):
        if match and match[1] == role and int(match[2]) <= rank <= int(match[3]):
            return True
    return False


def _format_run(names: list[str]) -> str:
    if len(names) == 1:
        return names[0]
    role, first_rank = parse_actor_name(names[0])
    last_rank = parse_actor_name(names[-1]).rank
    return f"{role}-[{first_rank}-{last_rank}]"
