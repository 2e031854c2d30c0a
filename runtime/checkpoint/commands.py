"""`peer-runtime ckpt ls|verify|export|rm`. Only the export of a state imports torch."""

from __future__ import annotations

import json
import os
import sys
from argparse import Namespace
from collections.abc import Iterator
from contextlib import suppress
from datetime import datetime
from typing import Any

from runtime import config
from runtime.checkpoint import layout, manifests
from runtime.checkpoint.catalog import Catalog
from runtime.checkpoint.output import replace_atomically
from runtime.checkpoint.series import Series
from runtime.errors import CheckpointCorrupt, CheckpointError, MisuseError
from runtime.storage.paths import open_store, resolve_address

_MAX_SHARD_BYTES = 5 * 10**9


def run(arguments: Namespace) -> int:
    """Gives the exit code. Raises `RuntimeFault`."""
    address = resolve_address(
        arguments.path, None, config.read_config().storage, None, arguments.endpoint_url
    )
    shelf = Catalog(Series(open_store(address)), address.path)
    if not shelf.steps() and not getattr(arguments, "json", False):
        below = ", ".join(shelf.other_folders()[:8])
        hint = f"; it has the folders {below}" if below else ""
        raise CheckpointError(f"there is no checkpoint in {address.path}{hint}")
    try:
        return {"ls": _ls, "verify": _verify, "export": _export, "rm": _rm}[arguments.verb](
            shelf, arguments
        )
    except FileNotFoundError as error:
        raise CheckpointError(str(error)) from None


def _ls(shelf: Catalog, arguments: Namespace) -> int:
    rows = sorted(_listed(shelf), key=lambda row: row["step"])
    if arguments.json:
        _say(json.dumps(json.loads(json.dumps(rows), parse_constant=str)))  # NaN is no JSON
        return 0
    _say(f"{'step':>8}  {'kind':7}  ranks  {'MiB':>10}  {'saved':19}  metadata")
    for row in rows:
        when = datetime.fromtimestamp(int(row["saved"]))
        metadata = json.dumps(row["metadata"], ensure_ascii=False) if row["metadata"] else ""
        _say(
            f"{row['step']:8}  {row['kind']:7}  {row['ranks']:5}  {row['size'] / 2**20:10,.2f}  {when}  {metadata:.100}".rstrip()
        )
    return 0


def _listed(shelf: Catalog) -> Iterator[dict[str, Any]]:
    with shelf.store("list checkpoints") as store:
        for step in shelf.states():
            row = {"step": step, "kind": "damaged", "ranks": 0, "size": 0, "metadata": {}}
            with suppress(FileNotFoundError):  # it has expired just now
                with suppress(CheckpointCorrupt):
                    found = manifests.read(store, step)
                    size = manifests.compute_part_sizes(found).total()
                    row |= {
                        "kind": "state",
                        "ranks": len(found["ranks"]),
                        "size": size,
                        "metadata": found["metadata"],
                    }
                yield row | {"saved": store.stat(layout.name_manifest(step)).modified_s}
        names: dict[int, list[str]] = {}
        for piece in filter(None, map(layout.parse_file_name, store.list_files())):
            names.setdefault(piece.step, []).append(piece.name)
        for step, files in names.items():
            with suppress(FileNotFoundError):
                sizes, times = zip(*map(store.stat, files), strict=True)
                yield {
                    "step": step,
                    "kind": "bytes",
                    "ranks": len(files),
                    "size": sum(sizes),
                    "metadata": {},
                    "saved": max(times),
                }


def _verify(shelf: Catalog, arguments: Namespace) -> int:
    code = 0
    for step in arguments.steps or shelf.steps():
        try:
            _say(f"step {step}: {'ok' if shelf.verify(step) else 'has no digest to compare with'}")
        except CheckpointCorrupt as error:
            _say(str(error))
            code = 1
    return code


def _rm(shelf: Catalog, arguments: Namespace) -> int:
    if unknown := set(arguments.steps) - set(shelf.steps()):
        raise CheckpointError(
            f"no checkpoint of step {min(unknown)} in {shelf.path}; nothing is removed"
        )
    for step in dict.fromkeys(arguments.steps):
        shelf.delete(step)
        _say(f"step {step} is removed")
    return 0


def _export(shelf: Catalog, arguments: Namespace) -> int:
    step = shelf.steps()[-1] if arguments.step is None else arguments.step
    out = arguments.out
    if "://" in out:
        raise MisuseError(f"{out}: export writes a local file")
    if arguments.max_shard_size is not None and not _is_folder(out):
        raise MisuseError(f"--max-shard-size is for a folder: end its name with a slash, {out}/")
    try:
        if step in shelf.states():
            _export_state(shelf, step, arguments)
        else:
            _export_bytes(shelf, step, arguments)
    except OSError as error:
        if error.errno is None:
            raise  # There is no such step.
        raise CheckpointError(f"cannot write {out}: {error.strerror}") from None
    _say(f"step {step} is in {out}")
    return 0


def _export_state(shelf: Catalog, step: int, arguments: Namespace) -> None:
    from runtime.checkpoint.export import Export  # This imports torch.

    export = Export(shelf, step, arguments.key, arguments.dtype)
    if _is_folder(arguments.out):
        export.write_folder(arguments.out, arguments.max_shard_size or _MAX_SHARD_BYTES)
    elif _is_safetensors(arguments.out):
        export.write_safetensors(arguments.out)
    else:
        export.write_torch_file(arguments.out)


def _export_bytes(shelf: Catalog, step: int, arguments: Namespace) -> None:
    out = arguments.out
    wants_tensors = arguments.key or arguments.dtype or _is_safetensors(out) or _is_folder(out)
    if wants_tensors and step in shelf.series.steps():
        raise MisuseError(
            f"step {step} was saved as bytes, which are exported as they are: "
            "no --key, no .safetensors, no --dtype, no folder"
        )
    data = shelf.load(step)
    with replace_atomically(out) as file:
        file.write(data)


def _is_folder(out: str) -> bool:
    return out.endswith("/") or os.path.isdir(out)


def _is_safetensors(out: str) -> bool:
    return out.lower().endswith(".safetensors")


def _say(line: str) -> None:
    sys.stdout.write(line + "\n")
    sys.stdout.flush()
