"""The saved states in one store: which steps there are, how one is committed, what is deleted.

The parts of a save lie in a folder with a name of its own. The manifest is written after them and
removed before them, and without it the step does not exist. So the store's lock is not needed, as
long as one job at a time saves here. All calls block, and raise `OSError` for what the store says.
"""

from __future__ import annotations

import json
import logging
import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import cache, partial
from hashlib import sha256
from typing import Any

from runtime.base.serial import map_on_threads
from runtime.checkpoint import retention
from runtime.checkpoint.blobs import CHECKSUMS, FORMAT
from runtime.checkpoint.layout import MANIFEST, PARTS, name_manifest, name_part
from runtime.checkpoint.saved import SavedStep
from runtime.errors import CheckpointCorrupt, CheckpointError
from runtime.storage.store import Store, map_small_reads

log = logging.getLogger(__name__)

_WRAPPING = b'{"sha256": "%s", "checkpoint":\n%s\n}\n'
_GENERATION = re.compile(rb'\n\{"format": \d+, "generation": (\d+),')
_HEAD_BYTES = 256
"""The generation lies within so many bytes. A whole manifest of many ranks has megabytes."""
_REQUESTS_AT_ONCE = 16


def list_steps(store: Store) -> list[int]:
    return sorted(
        int(found[1]) for name in store.list_files() if (found := MANIFEST.fullmatch(name))
    )


def read(store: Store, step: int) -> dict[str, Any]:
    """Raises `FileNotFoundError`, `CheckpointCorrupt`, and `CheckpointError` for a later format."""
    name = name_manifest(step)
    stored = store.read(name)
    body = stored.partition(b"\n")[2].partition(b"\n")[0]
    if stored != _wrapped(body):
        raise CheckpointCorrupt(f"step {step}: {store.path}/{name} is damaged", step, name)
    manifest: dict[str, Any] = json.loads(body)
    if manifest["format"] not in CHECKSUMS:
        raise CheckpointError(
            f"{store.path}/{name} has format {manifest['format']}: upgrade peer-runtime", step, name
        )
    if manifest["step"] != step or not PARTS.fullmatch(manifest["folder"]):
        raise CheckpointCorrupt(
            f"{store.path}/{name} is that of step {manifest['step']}: give it its name back",
            step,
            name,
        )
    return manifest


def compute_part_sizes(manifest: Mapping[str, Any]) -> Counter[str]:
    sizes = Counter[str]()
    for extents in manifest["blobs"].values():
        for rank, at, length in extents:
            sizes[name_part(rank)] = max(sizes[name_part(rank)], at + length)
    return sizes


def commit(store: Store, manifest: Mapping[str, Any], keep_last_n: int | None) -> int:
    """Make a step exist whose parts are durable, and return how many steps have expired.

    It replaces an earlier step of its number. After a `CheckpointError` there is no new manifest;
    after an `OSError` that is not known.
    """
    step = manifest["step"]
    generations = _read_generations(store)
    generation = retention.choose_generation(step, generations)
    manifest = {"format": FORMAT, "generation": generation, **manifest}
    # The state of a single rank was checked before it was copied (`lone_shards.py`).
    if len(manifest["ranks"]) > 1:
        _check_parts(store, manifest)  # Or a part on another disk would be called damaged.
        fault = SavedStep(store, manifest).find_fault()
        if fault is not None:
            raise CheckpointError(fault, step)
    _publish(store, manifest)
    generations[step] = generation

    highest = max(generations)
    if highest > step:
        log.warning(
            f"step {step} is saved, but restore() takes the highest: "
            f"`peer-runtime ckpt rm {store.path} {highest}` removes that"
        )

    expired: list[int] = []
    if keep_last_n is not None:
        with warn_if_cleanup_fails(store):
            is_good = cache(lambda known: known == step or _is_good(store, known))
            expired = retention.choose_expired(step, generations, keep_last_n, is_good)
            for known in expired:
                store.remove(name_manifest(known))
    remove_orphaned_parts(store, lambda other: other in (step, *expired))
    return len(expired)


def _publish(store: Store, manifest: Mapping[str, Any]) -> None:
    """Write a manifest, unless its parts are gone."""
    name = name_manifest(manifest["step"])
    text = _wrapped(json.dumps(manifest).encode())
    # A writer may freeze here, and wake when its successor has cleared its parts away and saved
    # the step anew. What was staged among the parts is gone then too, and replaces nothing.
    staging = store.open_subfolder(manifest["folder"]) if store.is_file_system else store
    with store.lock():
        _check_parts(store, manifest)
        with staging.stage(name, [text]) as staged:
            store.publish(staged, name)
    try:
        # Without the lock, another job may have cleared the parts away just now.
        _check_parts(store, manifest)
    except CheckpointError:
        if not _is_unnamed(store, manifest["step"], manifest["folder"]):
            store.remove(name)
        raise


def _check_parts(store: Store, manifest: Mapping[str, Any]) -> None:
    """Raise `CheckpointError` unless this host sees all that the ranks have written."""
    parts = store.open_subfolder(manifest["folder"])
    sizes = compute_part_sizes(manifest)

    def check(name: str) -> None:
        with suppress(FileNotFoundError):
            if parts.stat(name).size >= sizes[name]:
                return
        raise CheckpointError(
            f"{parts.path}/{name} was written, but cannot be seen from here. All hosts need the "
            "same file system or S3, and no other job may save on this path"
        )

    list(map_on_threads(check, sizes, _REQUESTS_AT_ONCE))


def _read_generations(store: Store) -> dict[int, int | None]:
    committed = list_steps(store)
    found = map_small_reads(store, partial(_read_generation, store), committed)
    return dict(zip(committed, found, strict=True))


def _read_generation(store: Store, step: int) -> int | None:
    try:
        head = store.read(name_manifest(step), 0, _HEAD_BYTES)
    except OSError:
        return None  # An old manifest that cannot be read must not fail a new save.
    found = _GENERATION.search(head)
    return int(found[1]) if found else None


def _is_good(store: Store, step: int) -> bool:
    """Tell whether a step may count for `keep_last_n`. Its tensors' bytes are not read."""
    try:
        manifest = read(store, step)
        # Steps with a generation were checked at their commit.
        return "generation" in manifest or SavedStep(store, manifest).find_fault() is None
    except (FileNotFoundError, PermissionError, CheckpointCorrupt):
        return False
    except CheckpointError:
        return True  # A later version of this package has saved it, and can read it.


def delete(store: Store, step: int) -> None:
    store.remove(name_manifest(step))
    remove_orphaned_parts(store, lambda other: other == step)


def remove_orphaned_parts(store: Store, is_over: Callable[[int], bool]) -> None:
    """Remove the parts that no manifest names, of the steps whose saving `is_over`."""
    with warn_if_cleanup_fails(store):
        with store.lock():
            folders = {
                name: int(found[1])
                for name in store.list_folders()
                if (found := PARTS.fullmatch(name))
            }
            counts, committed = Counter(folders.values()), set(list_steps(store))
            # The only folder of a committed step is the one that its manifest names.
            doubtful = (
                name for name, step in folders.items() if counts[step] > 1 or step not in committed
            )
            for name in doubtful:
                if is_over(folders[name]) and _is_unnamed(store, folders[name], name):
                    store.sync()  # or a power loss could bring the manifest back
                    store.open_subfolder(name).remove_all()
        store.sweep(lambda name: bool(MANIFEST.fullmatch(name)))


def _is_unnamed(store: Store, step: int, folder: str) -> bool:
    """The manifest itself is asked: a network file system's listing may be out of date."""
    try:
        return bool(read(store, step)["folder"] != folder)
    except FileNotFoundError:
        return True
    except CheckpointError:
        return False


@contextmanager
def warn_if_cleanup_fails(store: Store) -> Iterator[None]:
    """What fails in here fails no save."""
    try:
        yield
    except (OSError, CheckpointError) as error:
        log.warning("%s: cannot clear away what is not needed: %s", store.path, error)


def _wrapped(body: bytes) -> bytes:
    return _WRAPPING % (sha256(body).hexdigest().encode(), body)
