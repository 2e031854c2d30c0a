"""Turn the path that a user gives into the address of a store, or say what to write instead."""

from __future__ import annotations

import os
import re

from runtime.config import StorageConfig
from runtime.errors import MisuseError
from runtime.storage.files import FileSystem
from runtime.storage.folder import FolderStore
from runtime.storage.s3 import S3Store
from runtime.storage.store import Store, StoreAddress

OTHER_ADDRESS_ADVICE = (
    "is an unsupported URL: give a local or mounted folder, or 's3://bucket/prefix'. The latter "
    "reaches any store that speaks S3, and Google's with HMAC keys and "
    "AWS_ENDPOINT_URL=https://storage.googleapis.com. Mount Azure's with BlobFuse, and fetch from "
    "the Hugging Face hub with `hf download`"
)

# Accept a single slash too, since `Path("s3://bucket")` collapses the two.
_S3_URL_PATTERN = re.compile(r"s3a?:/+(.*)", re.IGNORECASE | re.DOTALL)

_BUCKET_NAME_PATTERN = re.compile(r"[\w.-]+", re.ASCII)
_SERIES_NAME_PATTERN = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,99}")


def is_url(path: str) -> bool:
    """Return whether a path is an address, such as "s3://bucket" or `Path("gs://bucket")`."""
    return re.match(r"[A-Za-z][A-Za-z0-9+.-]*:/", path) is not None


def open_store(address: StoreAddress, files: FileSystem | None = None) -> Store:
    """Return the store at an address. This neither reads nor creates anything."""
    if _S3_URL_PATTERN.match(address.path):
        return S3Store(address)
    return FolderStore(address.path, files, address.lease_path)


def resolve_address(
    path: str | os.PathLike[str] | None,
    backend: str | None,
    settings: StorageConfig,
    region: str | None,
    endpoint_url: str | None,
) -> StoreAddress:
    """Return the address that a user's arguments mean, or raise `MisuseError`.

    Arguments that are None come from `settings`. This makes no request and creates nothing.
    """
    text = settings.path if path is None else os.fspath(path)
    backend = backend or settings.backend
    if backend.lower() not in ("local", "s3"):
        raise MisuseError(f"backend={backend!r}: choose from 'local' and 's3'")

    s3_url = _S3_URL_PATTERN.fullmatch(text.strip())
    if s3_url:
        bucket_and_prefix = s3_url[1]
    elif backend.lower() == "local" or is_url(text):
        # `resolve_folder` refuses the URLs of other kinds of storage.
        if path is None and not text:
            raise MisuseError("give a storage_path, or set path in [storage] of runtime.toml")
        return StoreAddress(resolve_folder(text))
    elif settings.bucket:
        bucket_and_prefix = f"{settings.bucket.removeprefix('s3://')}/{text}"
    else:
        raise MisuseError(
            f"backend='s3' needs a bucket for {text!r}: write 's3://bucket/prefix', or set bucket "
            "in [storage] of runtime.toml, or RUNTIME_STORAGE_BUCKET"
        )

    url = _make_s3_url(bucket_and_prefix)
    endpoint_url = endpoint_url or settings.endpoint_url
    if endpoint_url and "://" not in endpoint_url:
        raise MisuseError(f"endpoint_url={endpoint_url!r}: begin it with https:// or http://")
    return StoreAddress(
        url,
        region or settings.region,
        endpoint_url,
        settings.timeout_s,
        upload_args=settings.upload_args,
        connections=settings.connections,
    )


def _make_s3_url(bucket_and_prefix: str) -> str:
    """Return the URL of "bucket/prefix", with its variables replaced and no empty segments."""
    expanded = os.path.expandvars(bucket_and_prefix)
    segments = [segment for segment in expanded.split("/") if segment not in ("", ".")]
    has_bucket = segments and _BUCKET_NAME_PATTERN.fullmatch(segments[0])
    if not has_bucket or ".." in segments or "$" in expanded:
        raise MisuseError(
            f"'s3://{expanded}': write 's3://bucket/prefix', "
            "without '..' and without variables that are not set"
        )
    return "s3://" + "/".join(segments)


def resolve_folder(path: str | os.PathLike[str], below: str = "") -> str:
    """Return the absolute path of `below` in the folder that `path` means. Create nothing.

    `~` and variables are replaced. Raise `MisuseError` if no folder can be there, or if a folder
    would get a name that nobody meant, such as "gs:" or "$SCRATCH".
    """
    text = os.fspath(path)
    if is_url(text):
        raise MisuseError(f"storage_path={text!r} {OTHER_ADDRESS_ADVICE}")
    expanded = os.path.expandvars(os.path.expanduser(text))
    if expanded.startswith("~"):
        raise MisuseError(f"storage_path={text!r}: this home is not known; write the whole path")
    folder = os.path.abspath(os.path.join(expanded, below))

    existing_parent = folder
    while not os.path.lexists(existing_parent):
        existing_parent = os.path.dirname(existing_parent)
    if not os.path.isdir(existing_parent):
        raise MisuseError(f"storage_path: {existing_parent} is not a directory")
    # Look for an unset variable only in the part of the path that does not exist yet. An existing
    # folder may have a dollar sign in its name.
    if "$" in folder[len(existing_parent) :]:
        raise MisuseError(
            f"storage_path={text!r}: this variable is not set here; set it, or write the whole path"
        )
    return folder


def is_series_name(name: str) -> bool:
    """Return whether `name` is valid for a series of checkpoints, whose folder it names."""
    return _SERIES_NAME_PATTERN.fullmatch(name) is not None


def locate_series(address: StoreAddress, name: str | None) -> StoreAddress:
    """Return the address of the series `name`, which has a folder of its own below `address`."""
    if name is None:
        return address
    if not is_series_name(name):
        raise MisuseError(
            f"name={name!r}: use letters, digits, '.', '_' and '-', up to 100, "
            "the first a letter or a digit"
        )
    if _S3_URL_PATTERN.match(address.path):
        return address._replace(path=f"{address.path}/{name}")
    return address._replace(path=resolve_folder(address.path, name))
