"""Both kinds of checkpoint on one path, bytes (`series.py`) and states (`manifests.py`), as one list of steps. Blocking."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, TypeVar

from runtime.checkpoint import manifests
from runtime.checkpoint.layout import PARTS, name_manifest
from runtime.checkpoint.saved import SavedStep
from runtime.checkpoint.series import Series
from runtime.errors import CheckpointCorrupt, CheckpointError
from runtime.storage.store import Store

log = logging.getLogger(__name__)

T = TypeVar("T")

_OF_OTHERS = (".pt", ".pth", ".pth.tar", ".bin", ".safetensors")


class Catalog:
    """Raises `FileNotFoundError` only for a step that is not there; all that a store says is a `CheckpointError`."""

    def __init__(self, series: Series, path: str) -> None:
        self.series, self.path = series, path

    @contextmanager
    def store(self, verb: str) -> Iterator[Store]:
        try:
            yield self.series.store()
        except OSError as error:
            if isinstance(error, FileNotFoundError) and error.errno is None:
                raise  # ours
            raise CheckpointError(
                f"cannot {verb} in {self.path}: {error.strerror or error}"
            ) from error

    def states(self) -> list[int]:
        with self.store("list checkpoints") as store:
            return manifests.list_steps(store)

    def other_folders(self) -> list[str]:
        """Those that may hold the series that the user meant."""
        with self.store("list checkpoints") as store:
            return [name for name in store.list_folders() if not PARTS.fullmatch(name)]

    def steps(self) -> list[int]:
        return sorted({*self.series.steps(), *self.states()})

    def load(self, step: int | None) -> bytes:
        """Return the bytes of a step, or with None those of the newest that is whole."""
        if step == 0:
            self._warn_of_later_steps()
        with suppress(FileNotFoundError):
            if step is not None:
                return self.series.fetch(step)
            return _newest(self.series.steps(), self.series.fetch)
        raise self._missing(step, self.states(), "a state, by save(): read it with restore()")

    def _warn_of_later_steps(self) -> None:
        """Warn a program that takes step 0 for "the latest", and would train from the start again.

        An error alone would not do, since programs take `FileNotFoundError` for their first run.
        """
        newest = max(self.series.steps(), default=0)
        if newest > 0:
            log.warning(
                "load(step=0) asks for step 0, but %s has steps up to %d: "
                "to go on from the newest, call load_latest()",
                self.path,
                newest,
            )

    def restore(self, target: Any, step: int | None, rank: int, world: int) -> Any:
        from runtime.checkpoint.restoring import StateRestorer  # and numpy

        def read(step: int) -> Any:
            with self.store(f"restore step {step}") as store:
                try:
                    return StateRestorer(store, self.manifest(step), rank, world).into(target)
                except CheckpointCorrupt as error:
                    if step not in manifests.list_steps(store):
                        raise CheckpointError(
                            f"step {step} was deleted from {store.path} while it was read; try again, or raise keep_last_n",
                            step,
                        ) from None
                    if world > 1:
                        error.add_note(
                            f"`peer-runtime ckpt rm {store.path} {step}` lets all ranks go on from the step before"
                        )
                    raise

        if step is not None:
            return read(step)
        # Only a rank that is alone may fall back: the others might not see the damage.
        if world == 1 and (states := self.states()):
            return _newest(states, read)
        return read(self.newest_state())

    def newest_state(self) -> int:
        if not (states := self.states()):
            self._tell_what_is_there()
            raise self._no_state(None)
        return states[-1]

    def _tell_what_is_there(self) -> None:
        """Programs take `FileNotFoundError` for their first run, and would train from the beginning without a word."""
        with self.store("list checkpoints") as store:
            names = store.list_files()
        if ".metadata" in names:
            raise CheckpointError(
                f"{self.path} has torch's own format: read it with torch.distributed.checkpoint.load, and save it again"
            )
        if PARTS.fullmatch(self.path.rpartition("/")[2]):
            raise CheckpointError(
                f"{self.path} is a part of one step: give the folder above it, and choose with step="
            )
        if foreign := [name for name in names if name.endswith(_OF_OTHERS)]:
            log.warning(
                "%s has no state, and restore() does not read files such as %s: load one yourself, and save() it",
                self.path,
                max(foreign),
            )
        if below := ", ".join(self.other_folders()[:4]):
            log.warning("%s has no state, but the folders %s; name= chooses one", self.path, below)

    def manifest(self, step: int) -> dict[str, Any]:
        with self.store(f"read step {step}") as store, suppress(FileNotFoundError):
            return manifests.read(store, step)
        raise self._no_state(step)

    def verify(self, step: int) -> bool:
        """False only for bytes that have no digest: a state always has its own."""

        def of_state(store: Store) -> None:
            saved = SavedStep(store, self.manifest(step))
            saved.blobs.verify()
            fault = saved.find_fault()
            if fault is not None:
                message = f"step {step} in {store.path} cannot be restored: {fault}"
                raise CheckpointCorrupt(message, step, name_manifest(step))

        return self._both(step, "verify", of_state, self.series.verify) is not False

    def delete(self, step: int) -> None:
        self._both(step, "delete", lambda store: manifests.delete(store, step), self.series.delete)

    def _both(
        self, step: int, verb: str, of_state: Callable[[Store], None], of_bytes: Callable[[int], T]
    ) -> T | None:
        """A step may be there as a state, as bytes, or as both. Gives what `of_bytes` gave, if any."""
        if is_state := step in self.states():
            with self.store(f"{verb} step {step}") as store:
                of_state(store)
        with suppress(FileNotFoundError):
            return of_bytes(step)
        if not is_state:
            raise self._missing(step, [], "")
        return None

    def _no_state(self, step: int | None) -> Exception:
        return self._missing(step, self.series.steps(), "bytes: read it with load()")

    def _missing(self, step: int | None, others: list[int], kind: str) -> Exception:
        """`others`: the steps of the other `kind`."""
        meant = max(others, default=None) if step is None else step
        if meant in others:
            return CheckpointError(f"step {meant} in {self.path} was saved as {kind}", meant)
        if step is None:
            return FileNotFoundError(f"there is no checkpoint in {self.path}")
        steps = self.steps()
        newest = f"the newest is step {steps[-1]}" if steps else "there is no checkpoint at all"
        return FileNotFoundError(f"no checkpoint of step {step} in {self.path}: {newest}")


def _newest(steps: list[int], read: Callable[[int], T]) -> T:
    failure: CheckpointError | None = None
    for step in reversed(steps):
        try:
            return read(step)
        except FileNotFoundError:
            continue  # another process has deleted it since it was listed
        except CheckpointCorrupt as error:
            log.warning("step %d is passed over: %s", step, error)
            failure = failure or error
    raise failure or FileNotFoundError("there is no checkpoint any more")
