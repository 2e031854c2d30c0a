"""Tell whether a kill for lack of memory has come just before this agent's SIGTERM.

After such a kill, systemd stops every process of a unit that has `OOMPolicy=stop`, as a pane of
tmux has. The job would then report only the signal, which is a false lead.
"""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import suppress

from runtime.base.concurrency.aio import wait_at_most
from runtime.processes.cgroups import count_oom_kills
from runtime.processes.disks import run_on_disk

_INTERVAL_S = 2.0
_KEPT_COUNTS = 4
"""The last count follows the signal, so a kill is recent for four to six seconds."""


async def wait_and_explain_sigterm(terminated: asyncio.Event, host: str) -> str:
    """Wait for `terminated`. Return what the user must know of a recent kill, or "" if none."""
    counts = deque[int](maxlen=_KEPT_COUNTS)
    while True:
        is_last = terminated.is_set()
        with suppress(OSError):  # No thread can be started, as when memory has run out.
            counts.append(await run_on_disk(count_oom_kills))
        if is_last:
            break
        await wait_at_most(_INTERVAL_S, terminated.wait())
    if not counts or counts[-1] <= counts[0]:
        return ""
    return (
        f"Just before the stop, a process on {host} was killed: out of memory. In tmux, systemd "
        "then stops the whole pane. To prevent that, begin the launch command with "
        "`systemd-run --user --scope -p OOMPolicy=continue`"
    )
