"""Tell the user when a worker that is restarted after a failure runs edited code."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial

from runtime.errors import MisuseError, join_names
from runtime.plan.assignment import Assignment
from runtime.plan.role_files import prepare_own_files
from runtime.processes.disks import run_on_disk

_READ_TIMEOUT_S = 120.0
"""It is long because no worker waits for the files, and a host is busy while workers start."""


class EditedFiles:
    """Compares a role's own files at each of its starts on this host."""

    def __init__(self, assignment: Assignment, warn_user: Callable[[str], None]) -> None:
        self._assignment = assignment
        self._warn_user = warn_user
        self.intended_hashes: dict[str, dict[str, str]] = {}
        """By role, the hashes of its files at its first start, or at the user's last `restart`."""

    async def check(self, role: str) -> None:
        """Hash a role's files, and name those that differ from what it is meant to run."""
        hash_files = partial(prepare_own_files, self._assignment, role, only_reads=True)
        # Nothing is said of a role that no edit reaches, or whose workers will fail on a file.
        with suppress(MisuseError, OSError):
            hashes = await run_on_disk(hash_files, timeout_s=_READ_TIMEOUT_S)
            intended = self.intended_hashes.setdefault(role, hashes)
            changed = sorted(path for path in hashes if hashes[path] != intended.get(path))
            if changed:
                self._warn_user(
                    f"the new workers of {role} run code that was edited while the job ran: "
                    f"{join_names(changed, 5)}"
                )
