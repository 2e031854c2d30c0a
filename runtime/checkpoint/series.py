"""The checkpoints of bytes in one store: what is written in which order, what counts, what is deleted.

A commit: first the digest file, then the checkpoint's own name. So a
checkpoint that can be seen is whole and has its digest; a digest without a checkpoint is a leftover.
Where a step is saved again, its digest file allows both contents until the new one has its place.
A file without a digest was put there by hand: it loads, and it is never deleted but by `delete`.

Ranks do not wait for each other. Each writes and expires its own files; a rank whose bytes are rank 0's
has no file of its own, whichever of the two came first. So ranks need no lock; that of the
store only orders processes that save as the same rank. All calls block.
"""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import NamedTuple

from runtime.checkpoint import retention
from runtime.checkpoint.compress import compress, decompress
from runtime.checkpoint.layout import (
    DIGEST_SUFFIX,
    CheckpointFile,
    format_digest_file,
    parse_file_name,
    read_digests,
    read_generation,
)
from runtime.checkpoint.manifests import warn_if_cleanup_fails
from runtime.checkpoint.role_folders import open_role_folder
from runtime.errors import CheckpointCorrupt, CheckpointError, ConfigError
from runtime.storage.store import StagedFile, Store, is_old, map_small_reads, put

log = logging.getLogger(__name__)


class CommitResult(NamedTuple):
    """What a commit did: bytes stored (0 where rank 0 had the same), steps that it let go."""

    stored_bytes: int
    expired: list[int]


class Series:
    """The checkpoints `checkpoint-<step>…` of one folder, as one rank sees them.

    `keep_last_n`: how many commits stay; None: all. `writer`: the role that saves, and all of its job, where there
    are any. Errors: `CheckpointError` with step and file for what the file system says, `CheckpointCorrupt`,
    `FileNotFoundError` for a step that is not there.
    """

    def __init__(
        self,
        folder: Store,
        *,
        rank: int = 0,
        compression: str | None = None,
        keep_last_n: int | None = None,
        writer: tuple[str, Sequence[str]] | None = None,
    ) -> None:
        self._folder = folder
        self._rank = rank
        self._compression = compression
        self._keep_last_n = keep_last_n
        self._writer = writer

    def store(self, *, claim: bool = False) -> Store:
        """Where this role's checkpoints are."""
        if (found := open_role_folder(self._folder, self._writer, claim=claim)) is not self._folder:
            self._folder, self._writer = found, None
        return found

    def steps(self) -> list[int]:
        """The steps that `fetch` can load, ascending."""
        with self._telling("list", None):
            return sorted({piece.step for piece in self._pieces() if self._is_seen(piece)})

    def commit(self, step: int, data: memoryview) -> CommitResult:
        """Make `data` the content of `step`. When this returns it is durable; when it raises, the
        steps before are as they were, and a new step is not there."""
        piece = CheckpointFile(step, self._rank, self._compression)
        with self._telling("save", piece):
            self._folder.create()
            self.store(claim=True)
            if self._is_rank_zeros(piece, data):
                with self._folder.lock():
                    self._remove_own(step)
                    return CommitResult(0, self._tidy(step))
            digest = hashlib.sha256()
            parts = _hashed(compress(data, self._compression), digest.update)
            generation = self._choose_generation(step)
            with self._folder.stage(piece.name, parts, len(data)) as staged, self._folder.lock():
                stored = self._publish(piece, staged, digest.hexdigest(), generation)
                return CommitResult(stored, self._tidy(step))

    def fetch(self, step: int) -> bytes:
        """The bytes of `step`: this rank's own, else rank 0's."""
        with self._telling("load", CheckpointFile(step, self._rank)):
            piece = self._newest_piece(step)
        with self._telling("load", piece):
            try:
                stored = self._checked(piece)
            except FileNotFoundError:  # another process deleted it since it was listed
                raise self._missing(step) from None
            return _expanded(piece, stored)

    def verify(self, step: int) -> bool:
        """Read every file of `step`, of all ranks: True when each is what was written, False when
        one was put there by hand, so that there is nothing to compare it with."""
        with self._telling("verify", CheckpointFile(step, self._rank)):
            found = self._pieces_of(step)
            if not found:
                raise self._missing(step)
            for piece in found:
                _expanded(piece, self._checked(piece))
            return all(self._digests(piece) for piece in found)

    def delete(self, step: int) -> None:
        """Remove `step`: rank 0 for all ranks, another rank its own file."""
        with self._telling("delete", CheckpointFile(step, self._rank)):
            if not self._pieces_of(step):
                raise self._missing(step)
            with self._folder.lock():
                for piece in self._pieces_of(step):
                    if self._rank in (0, piece.rank):
                        self._remove(piece)
                self._folder.sync()

    # What is there

    def _pieces(self) -> list[CheckpointFile]:
        return [
            piece
            for name in self._folder.list_files()
            if (piece := parse_file_name(name)) is not None
        ]

    def _pieces_of(self, step: int) -> list[CheckpointFile]:
        return [piece for piece in self._pieces() if piece.step == step]

    def _is_seen(self, piece: CheckpointFile) -> bool:
        return piece.rank in (0, self._rank)

    def _newest_piece(self, step: int) -> CheckpointFile:
        """Where a step was saved with several compressions, the last one counts."""
        found = [piece for piece in self._pieces_of(step) if self._is_seen(piece)]
        if not found:
            raise self._missing(step)
        return max(found, key=lambda piece: (piece.rank, self._committed_at(piece)))

    def _missing(self, step: int) -> FileNotFoundError:
        return FileNotFoundError(f"no checkpoint of step {step} in {self._folder.path}")

    def _committed_at(self, piece: CheckpointFile) -> float:
        try:
            return self._folder.stat(piece.name).modified_s
        except FileNotFoundError:
            return 0  # deleted by another process since it was listed

    def _digests(self, piece: CheckpointFile) -> tuple[str, ...]:
        """The contents that count as right; none for a file that was put there by hand."""
        try:
            return read_digests(piece.name, self._folder.read(piece.digest_name))
        except FileNotFoundError:
            return ()

    def _read_generations(self) -> dict[CheckpointFile, int | None]:
        """Return the generations of the files that this rank sees, but for those put there by hand."""

        def read_digest_file(piece: CheckpointFile) -> bytes:
            try:
                return self._folder.read(piece.digest_name)
            except OSError:
                return b""  # An old file that cannot be read must not fail a new save.

        seen = [piece for piece in self._pieces() if self._is_seen(piece)]
        texts = map_small_reads(self._folder, read_digest_file, seen)
        return {
            piece: read_generation(text)
            for piece, text in zip(seen, texts, strict=True)
            if read_digests(piece.name, text)
        }

    def _choose_generation(self, step: int) -> int:
        """Follow rank 0 into a new generation. That it is some steps ahead begins none."""
        seen = self._read_generations()
        own = {piece.step: seen[piece] for piece in seen if piece.rank == self._rank}
        latest = max((generation or 0 for generation in seen.values()), default=0)
        return max(latest, retention.choose_generation(step, own))

    def _checked(self, piece: CheckpointFile) -> bytes:
        """The file's bytes, once they agree with its digest."""
        stored = self._folder.read(piece.name)
        if self._agrees(piece, stored):
            return stored
        # Another process may have replaced the file between our two reads: under the lock none can.
        with self._folder.lock():
            stored = self._folder.read(piece.name)
            if self._agrees(piece, stored):
                return stored
        raise CheckpointCorrupt(
            f"step {piece.step}: {self._folder.path}/{piece.name} is damaged: its {len(stored)} bytes "
            f"are not those that {piece.digest_name} was written for",
            step=piece.step,
            piece=piece.name,
        )

    def _agrees(self, piece: CheckpointFile, stored: bytes) -> bool:
        try:
            digests = self._folder.read(piece.digest_name).lower()
        except FileNotFoundError:
            return True
        return hashlib.sha256(stored).hexdigest().encode() in digests

    # Changing it; the caller holds the folder's lock

    def _publish(
        self, piece: CheckpointFile, staged: StagedFile, digest: str, generation: int
    ) -> int:
        """Return how many bytes were stored: none where rank 0 has committed the same meanwhile."""
        if self._equals_rank_zero(piece, digest):
            self._remove_own(piece.step)
            return 0

        def allow(*digests: str) -> None:
            put(
                self._folder,
                piece.digest_name,
                [format_digest_file(piece.name, digests, generation)],
            )

        before = self._content_before(piece)
        allow(digest, *before)
        try:
            self._folder.publish(staged, piece.name)
        except OSError:
            if not before:
                # Perhaps it has its name, but not durably: a save that failed is not to be seen.
                with suppress(OSError):
                    self._remove(piece)
            raise
        with warn_if_cleanup_fails(self._folder):
            # If this process was frozen, its successor may have saved the step meanwhile.
            was_overtaken = digest not in self._digests(piece)
            if was_overtaken and self._hash(piece) != digest:
                return staged.size
            if before or was_overtaken:
                allow(digest)
            self._collapse_into(piece, digest)
        return staged.size

    def _hash(self, piece: CheckpointFile) -> str:
        return hashlib.sha256(self._folder.read(piece.name)).hexdigest()

    def _content_before(self, piece: CheckpointFile) -> tuple[str, ...]:
        """Digests of what the name holds now, so that a crash before the rename leaves it valid."""
        if piece not in self._pieces():
            return ()
        known = self._digests(piece)
        return known or (self._hash(piece),)

    def _collapse_into(self, piece: CheckpointFile, digest: str) -> None:
        """Remove what `piece` stands for now: the same rank and step in another compression, and, for
        rank 0, files of other ranks with the same bytes."""
        for other in self._pieces_of(piece.step):
            if other == piece or not (known := self._digests(other)):
                continue
            if other.rank == piece.rank or (piece.rank == 0 and known == (digest,)):
                self._remove(other)

    def _is_rank_zeros(self, piece: CheckpointFile, data: memoryview) -> bool:
        """Whether rank 0 has these bytes already: found out before anything is written."""
        if piece.rank == 0 or not self._digests(piece._replace(rank=0)):
            return False
        digest = hashlib.sha256()
        for part in compress(data, self._compression):
            digest.update(part)
        return self._equals_rank_zero(piece, digest.hexdigest())

    def _equals_rank_zero(self, piece: CheckpointFile, digest: str) -> bool:
        rank_zero = piece._replace(rank=0)
        return (
            piece.rank != 0
            and rank_zero in self._pieces()
            and self._digests(rank_zero) == (digest,)
        )

    def _remove_own(self, step: int) -> None:
        for piece in self._pieces_of(step):
            if piece.rank == self._rank:
                self._remove(piece)

    def _remove(self, piece: CheckpointFile) -> None:
        """The checkpoint first: a digest alone is nothing, a checkpoint alone would go unchecked."""
        self._folder.remove(piece.name)
        self._folder.remove(piece.digest_name)

    def _tidy(self, step: int) -> list[int]:
        """After a commit of `step`: expire old steps, clear away leftovers. Failing at that fails no save."""
        expired: list[int] = []
        with warn_if_cleanup_fails(self._folder):
            expired = self._expire(step)
            names = set(self._folder.list_files())
            for name in names:
                checkpoint = name.removesuffix(DIGEST_SUFFIX)
                if checkpoint not in names and parse_file_name(checkpoint):
                    self._remove_lone_digest(checkpoint, step)
            self._folder.sweep(self._is_own)
        return expired

    def _is_own(self, name: str) -> bool:
        return (piece := parse_file_name(name)) is not None and piece.rank == self._rank

    def _remove_lone_digest(self, checkpoint: str, committed_step: int) -> None:
        """Remove a digest, unless another rank may be just about to publish its checkpoint."""
        digest = checkpoint + DIGEST_SUFFIX
        with suppress(FileNotFoundError):
            if self._is_own(checkpoint):
                self._folder.remove(digest)
                return
            # The step that was just committed tells the time by the store's own clock.
            committed = [self._folder.stat(piece.name) for piece in self._pieces_of(committed_step)]
            now_s = max((found.modified_s for found in committed), default=0.0)
            if is_old(self._folder.stat(digest).modified_s, now_s):
                self._folder.remove(digest)

    def _expire(self, step: int) -> list[int]:
        """Remove this rank's files of the steps that need not stay, and return those steps."""
        if self._keep_last_n is None:
            return []
        seen = self._read_generations()
        # Where rank 0 and this rank both have a step, the later generation counts.
        oldest_first = sorted(seen, key=lambda piece: seen[piece] or 0)
        generations = {piece.step: seen[piece] for piece in oldest_first}
        expired = retention.choose_expired(step, generations, self._keep_last_n)
        own = [piece for piece in seen if piece.rank == self._rank and piece.step in expired]
        for piece in own:
            self._remove(piece)
        return sorted({piece.step for piece in own})

    # Errors

    @contextmanager
    def _telling(self, verb: str, piece: CheckpointFile | None) -> Iterator[None]:
        """In the right folder; what the file system says is an error that names the step and the file."""
        try:
            self.store()
            yield
        except FileNotFoundError as error:
            if error.errno is None:
                raise  # ours: no such step
            raise self._failure(verb, piece, error) from error
        except OSError as error:
            raise self._failure(verb, piece, error) from error

    def _failure(self, verb: str, piece: CheckpointFile | None, error: OSError) -> CheckpointError:
        if piece is None:
            return CheckpointError(f"cannot {verb} checkpoints in {self._folder.path}: {error}")
        return CheckpointError(
            f"cannot {verb} step {piece.step} as {self._folder.path}/{piece.name}: "
            f"{error.strerror or error}",
            step=piece.step,
            piece=piece.name,
        )


def _expanded(piece: CheckpointFile, stored: bytes) -> bytes:
    try:
        return decompress(stored, piece.compression)
    except ConfigError:
        raise  # the package is missing: nothing is known about the bytes
    except ValueError as error:
        raise CheckpointCorrupt(
            f"step {piece.step}: {piece.name} cannot be expanded: {error}",
            step=piece.step,
            piece=piece.name,
        ) from error


def _hashed(
    parts: Iterator[bytes | memoryview], update: Callable[[bytes | memoryview], None]
) -> Iterator[bytes | memoryview]:
    for part in parts:
        update(part)
        yield part
