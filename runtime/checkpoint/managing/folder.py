"""Hold what the saves and the reads of one `CheckpointManager` share."""

from __future__ import annotations

from contextlib import suppress

from runtime.base import ranks
from runtime.calls.identity import identify_job
from runtime.checkpoint import claims
from runtime.checkpoint.catalog import Catalog
from runtime.checkpoint.identity import (
    find_folder_roles,
    find_other_saving_role,
    find_roles_of_spawned_ranks,
    find_shared_folder_roles,
    identify_saver,
)
from runtime.checkpoint.managing import runs
from runtime.checkpoint.retention import KeepLastN
from runtime.checkpoint.role_folders import make_folder_of_rank
from runtime.checkpoint.save.earlier_saves import wait_for_earlier_saves
from runtime.checkpoint.save.save_queue import SaveQueue
from runtime.checkpoint.save.staging import get_stager
from runtime.checkpoint.series import Series
from runtime.errors import CheckpointCorrupt, MisuseError
from runtime.storage.files import FileSystem
from runtime.storage.paths import open_store
from runtime.storage.store import StoreAddress


class CheckpointFolder:
    """The folder or S3 prefix of one manager, with its steps and the saves that are under way.

    `rank` is the rank that the program has named, if any.
    """

    def __init__(
        self,
        address: StoreAddress,
        files: FileSystem,
        *,
        rank: int | None,
        compression: str | None,
        keep_last_n: KeepLastN,
    ) -> None:
        self.address = address
        self.path = address.path
        self.rank = rank
        self.keep_last_n = keep_last_n
        # If the program passes `rank`, it keeps its ranks' files apart by itself. So do not give
        # each rank a separate folder, as `find_folder_roles` may.
        self.find_roles = find_folder_roles if rank is None else find_shared_folder_roles
        self.store = open_store(address, files)
        self.series = Series(
            self.store,
            rank=ranks.get_rank() if rank is None else rank,
            compression=compression,
            keep_last_n=keep_last_n,
            find_roles=self.find_roles,
        )
        self.catalog = Catalog(self.series, self.path)
        self.saves = SaveQueue(self.path)
        self.may_save_bytes = False
        """Whether the first save of bytes has passed its checks."""

    def wait_for_state_saves(self) -> None:
        """Wait for this process's last `save`, and for those that dead trainers have left."""
        get_stager(self.path).wait()
        wait_for_earlier_saves(self.path)
        self.check_claim()

    def check_claim(self) -> None:
        """Raise if the job has lost the folder. In a restarted worker, renew the job's claim."""
        is_owner = claims.check_claim(self.store, identify_job())
        if is_owner and identify_saver().rank == 0:
            claims.claim_folder(self.store)

    def get_rank_and_world(self) -> tuple[int, int]:
        """Return the rank whose state is read, and the number of ranks."""
        saver = identify_saver()
        rank = saver.rank if self.rank is None else self.rank
        return rank, saver.world

    def claim_for_role(self) -> None:
        """Take the path before a first save. Raise `MisuseError` if another role saves here."""
        other_role = find_other_saving_role(self.store)
        if other_role is not None:
            raise MisuseError(
                f"{other_role!r} saves in {self.path}, so the two would replace each other's "
                "steps: give each its own path, or write CheckpointManager(..., name=...)"
            )
        # Ignore an error of the store, which the save itself will report.
        with suppress(OSError):
            spawned_ranks = find_roles_of_spawned_ranks()
            if spawned_ranks is not None and self.rank is None:
                make_folder_of_rank(self.store, spawned_ranks)
            elif self.find_roles() is not None:
                self.store.create()
                self.series.open_store(claim=True)

    def refuse_states_of_earlier_run(self, step: int) -> None:
        """Raise `MisuseError` if the first save of a state would mix this run with another.

        Raise `CheckpointError` if the store cannot tell.
        """
        if runs.continues_run(self.path, step):
            return
        self.wait_for_state_saves()
        steps = self.catalog.list_state_steps()
        has_found_nothing = runs.get_use(self.path).has_found_nothing
        # Accept the steps that other workers of this job have saved, unless this one would go back
        # without having tried to resume.
        if steps and (has_found_nothing or step >= steps[-1]) and self._has_job_saved_last():
            return
        # Accept lower steps that are all kept for good, such as a base model's. None can be lost.
        if all(other < step and self._is_kept(other) for other in steps):
            return
        runs.refuse_earlier_run(self.store, step, steps, "restore()")

    def _is_kept(self, step: int) -> bool:
        with suppress(FileNotFoundError, CheckpointCorrupt):
            return bool(self.catalog.read_manifest(step).get("kept"))
        return False

    def _has_job_saved_last(self) -> bool:
        job = identify_job()
        if not job:
            return False
        manifest = self.catalog.read_manifest(self.catalog.find_latest_state())
        return manifest.get("job") == job
