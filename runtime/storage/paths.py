"""What a user's path means: a folder, a place on S3, or a refusal that says what to write instead."""

from __future__ import annotations

import logging
import os
import re
from collections.abc import Sequence
from contextlib import suppress

from runtime.config import Storage
from runtime.errors import MisuseError
from runtime.storage.files import FileSystem
from runtime.storage.s3 import S3Store
from runtime.storage.store import FolderStore, Store, StoreAddress, put

_ADDRESS = re.compile(r"[A-Za-z][A-Za-z0-9+.-]*:/")
"""One slash is enough: `Path("gs://bucket")` has lost the other."""


_S3 = re.compile(r"s3a?:/+(.*)", re.IGNORECASE | re.DOTALL)
_ROLE = ".role"
"""The file that says which role saves in a folder."""

log = logging.getLogger(__name__)
_SERIES = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,99}")


def is_series_name(name: str) -> bool:
    """Whether `name` may name a series: it becomes a folder."""
    return _SERIES.fullmatch(name) is not None


def resolve_address(
    path: str | os.PathLike[str] | None,
    backend: str | None,
    settings: Storage,
    region: str | None,
    endpoint_url: str | None,
) -> StoreAddress:
    """What is None comes from the settings. Nothing is asked or made. Raises `MisuseError`."""
    text, backend = settings.path if path is None else os.fspath(path), backend or settings.backend
    if backend.lower() not in ("local", "s3"):
        raise MisuseError(f"backend={backend!r}: allowed are 'local' and 's3'")
    url = _S3.fullmatch(text.strip())
    if not url and (backend.lower() == "local" or _ADDRESS.match(text)):
        if path is None and not text:
            raise MisuseError("give a storage_path, or set path in [storage] of runtime.toml")
        return StoreAddress(resolve_folder(text))
    if not url and not settings.bucket:
        raise MisuseError(
            f"backend='s3' needs a bucket for {text!r}: write 's3://bucket/prefix', or set bucket in [storage] of "
            "runtime.toml, or RUNTIME_STORAGE_BUCKET"
        )
    inside = os.path.expandvars(
        url[1] if url else f"{settings.bucket.removeprefix('s3://')}/{text}"
    )
    parts = [part for part in inside.split("/") if part not in ("", ".")]
    if (
        not parts
        or not re.fullmatch(r"[\w.-]+", parts[0], re.ASCII)
        or ".." in parts
        or "$" in inside
    ):
        raise MisuseError(
            f"'s3://{inside}': write 's3://bucket/prefix', without '..' and without variables that are not set"
        )
    endpoint_url = endpoint_url or settings.endpoint_url
    if endpoint_url and "://" not in endpoint_url:
        raise MisuseError(f"endpoint_url={endpoint_url!r}: begin it with https:// or http://")
    return StoreAddress(
        "s3://" + "/".join(parts), region or settings.region, endpoint_url, settings.timeout_s
    )


def locate_series(address: StoreAddress, name: str | None) -> StoreAddress:
    """Of the series `name`, which has a folder of its own."""
    if name is None:
        return address
    if not is_series_name(name):
        raise MisuseError(
            f"name={name!r}: allowed are letters, digits, '.', '_' and '-', up to 100, the first a letter or a digit"
        )
    return address._replace(
        path=f"{address.path}/{name}"
        if _S3.match(address.path)
        else resolve_folder(address.path, name)
    )


def open_store(address: StoreAddress, files: FileSystem | None = None) -> Store:
    if _S3.match(address.path):
        return S3Store(address)
    return FolderStore(address.path, files, address.lease_path)


def open_role_folder(
    store: Store, roles: tuple[str, Sequence[str]] | None, *, claim: bool = False
) -> Store:
    """Where a role's checkpoints are. `roles`: that role, and all of its job.

    Each role has a rank 0, so two must not mix: the second that comes to `claim` a folder gets one of its own below."""
    if roles is None:
        return store
    (role, everyone), own = roles, store.open_subfolder(f"role={roles[0]}")
    if own.exists():
        return own
    if not claim or _owner(store) == role:
        return store
    with store.lock():
        if not _owner(store):
            with suppress(OSError):  # another role was quicker, or this store cannot tell
                put(store, _ROLE, [f"{role}\n".encode()], replace=False)
        if (owner := _owner(store)) not in everyone:
            put(store, _ROLE, [f"{role}\n".encode()])
    if owner == role or owner not in everyone:
        return store
    log.warning(
        f"role {owner!r} saves its checkpoints in {store.path}: those of role {role!r} are kept in "
        f"{own.path}; CheckpointManager(..., name=...) gives them another folder"
    )
    own.create()
    return own


def _owner(store: Store) -> str:
    with suppress(FileNotFoundError):
        return store.read(_ROLE).decode("utf-8", "replace").strip()
    return ""


def resolve_folder(path: str | os.PathLike[str], below: str = "") -> str:
    """The absolute path of `below` in the folder that `path` means. Nothing is made.

    `~` is the home, and variables are replaced. `MisuseError` where no folder can be, and where one would get a
    name that nobody meant, such as "gs:" or "$SCRATCH".
    """
    text = os.fspath(path)
    if _ADDRESS.match(text):
        raise MisuseError(
            f"storage_path={text!r} is an address: write the path of a folder, local or mounted, such as "
            "'/data/checkpoints', or 's3://bucket/prefix', with endpoint_url= for any store that speaks S3"
        )
    expanded = os.path.expandvars(os.path.expanduser(text))
    if expanded.startswith("~"):
        raise MisuseError(f"storage_path={text!r}: this home is not known; write the whole path")
    folder = os.path.abspath(os.path.join(expanded, below))
    there = folder
    while not os.path.lexists(there):
        there = os.path.dirname(there)
    if not os.path.isdir(there):
        raise MisuseError(f"storage_path: {there} is not a directory")
    if "$" in folder[len(there) :]:
        raise MisuseError(
            f"storage_path={text!r}: this variable is not set here; set it, or write the whole path"
        )
    return folder
