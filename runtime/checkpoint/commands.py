"""`peer-runtime ckpt ls|verify|export|rm`. Only the export of a state imports torch."""

from __future__ import annotations

import json
import os
import sys
from argparse import Namespace
from collections.abc import Iterator, Mapping
from contextlib import suppress
from datetime import datetime
from typing import IO, Any

from runtime import config
from runtime.checkpoint import layout, manifests
from runtime.checkpoint.paths import address_of, store_at
from runtime.checkpoint.series import Series
from runtime.checkpoint.shelf import Shelf
from runtime.errors import CheckpointCorrupt, CheckpointError, MisuseError

_SAFETENSORS = {
    "float64": "F64", "float32": "F32", "float16": "F16", "bfloat16": "BF16", "float8_e4m3fn": "F8_E4M3", "float8_e5m2": "F8_E5M2",
    "int64": "I64", "int32": "I32", "int16": "I16", "int8": "I8", "uint8": "U8", "bool": "BOOL",
}  # fmt: skip


def run(arguments: Namespace) -> int:
    """Gives the exit code. Raises `RuntimeFault`."""
    address = address_of(
        arguments.path, None, config.read_config().storage, None, arguments.endpoint_url
    )
    shelf = Shelf(Series(store_at(address)), address.path)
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


def _ls(shelf: Shelf, arguments: Namespace) -> int:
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


def _listed(shelf: Shelf) -> Iterator[dict[str, Any]]:
    with shelf.store("list checkpoints") as store:
        for step in shelf.states():
            row = {"step": step, "kind": "damaged", "ranks": 0, "size": 0, "metadata": {}}
            with suppress(FileNotFoundError):  # it has expired just now
                with suppress(CheckpointCorrupt):
                    found = manifests.read(store, step)
                    size = manifests.part_sizes(found).total()
                    row |= {
                        "kind": "state",
                        "ranks": len(found["ranks"]),
                        "size": size,
                        "metadata": found["metadata"],
                    }
                yield row | {"saved": store.stat(layout.manifest_name(step)).modified_s}
        names: dict[int, list[str]] = {}
        for piece in filter(None, map(layout.parse, store.names())):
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


def _verify(shelf: Shelf, arguments: Namespace) -> int:
    code = 0
    for step in arguments.steps or shelf.steps():
        try:
            _say(f"step {step}: {'ok' if shelf.verify(step) else 'has no digest to compare with'}")
        except CheckpointCorrupt as error:
            _say(str(error))
            code = 1
    return code


def _rm(shelf: Shelf, arguments: Namespace) -> int:
    if unknown := set(arguments.steps) - set(shelf.steps()):
        raise CheckpointError(
            f"no checkpoint of step {min(unknown)} in {shelf.path}; nothing is removed"
        )
    for step in dict.fromkeys(arguments.steps):
        shelf.delete(step)
        _say(f"step {step} is removed")
    return 0


def _export(shelf: Shelf, arguments: Namespace) -> int:
    step = shelf.steps()[-1] if arguments.step is None else arguments.step
    key, out = arguments.key, arguments.out
    if "://" in out:
        raise MisuseError(f"{out}: export writes a local file")
    is_state, as_tensors = step in shelf.states(), out.lower().endswith(".safetensors")
    if step in shelf.series.steps() and not is_state and (key or as_tensors):
        raise MisuseError(
            f"step {step} was saved as bytes, which are exported as they are: no --key, no .safetensors"
        )
    value = shelf.restore(key and {key: None}, step, 0, 1) if is_state else shelf.load(step)
    if key and not isinstance(value, Mapping):
        raise MisuseError(
            f"step {step} holds a {type(value).__name__}, which has no keys: no --key"
        )
    try:
        with open(f"{out}.part", "wb") as file:
            if is_state:
                import torch

                write = _write_safetensors if as_tensors else torch.save
                write(value[key] if key else value, file)
            else:
                file.write(value)
        os.replace(f"{out}.part", out)
    except (OSError, RuntimeError) as error:
        raise CheckpointError(f"cannot write {out}: {getattr(error, 'strerror', error)}") from None
    finally:
        with suppress(OSError):
            os.unlink(f"{out}.part")
    _say(f"step {step} is in {out}")
    return 0


def _write_safetensors(state: Any, file: IO[bytes]) -> None:
    """The tensors, named by their keys with dots between. The widest come first, which aligns them all."""
    import torch

    tensors = dict(sorted(_tensors(state, ()), key=lambda item: -item[1].element_size()))
    if not tensors:
        raise MisuseError("there is no tensor in that: export to a .pt file")
    header, at = dict[str, Any](__metadata__={"format": "pt"}), 0
    for name, tensor in tensors.items():
        if (dtype := _SAFETENSORS.get(str(tensor.dtype).removeprefix("torch."))) is None:
            raise MisuseError(f"{name} is {tensor.dtype}: export to a .pt file")
        header[name] = {
            "dtype": dtype,
            "shape": tensor.shape,
            "data_offsets": [at, at + tensor.nbytes],
        }
        at += tensor.nbytes
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)
    file.write(len(text).to_bytes(8, "little") + text)
    for tensor in tensors.values():
        file.write(tensor.reshape(-1).view(torch.uint8).numpy() if tensor.nbytes else b"")


def _tensors(value: Any, path: tuple[str, ...]) -> Iterator[tuple[str, Any]]:
    if hasattr(value, "element_size"):
        yield ".".join(path) or "tensor", value
    elif isinstance(value, Mapping | list | tuple):
        for key, item in value.items() if isinstance(value, Mapping) else enumerate(value):
            yield from _tensors(item, (*path, str(key)))


def _say(line: str) -> None:
    sys.stdout.write(line + "\n")
    sys.stdout.flush()
