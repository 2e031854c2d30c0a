"""Unpacks compressed files into their copies. The codec is told by the content, not by the name."""

from __future__ import annotations

import re
import zlib
from collections.abc import Iterator
from importlib import import_module
from typing import IO

from runtime.datasets.formats.scanning import Scan, import_package

_BEGINNINGS = {
    "gzip": rb"\x1f\x8b\x08",
    "zstd": rb"\x28\xb5\x2f\xfd|[\x50-\x5f]\x2a\x4d\x18",  # pzstd begins with a skippable frame.
    "bzip2": rb"BZh[1-9](1AY&SY|\x17rE8P)",
    "xz": rb"\xfd7zXZ",
}
_PIECE_BYTES = 1 << 20
_ZSTD_INPUT_BYTES = 4096
"""zstandard cannot limit its output, and this much input gives 128 MiB at most."""
_ZSTD_WINDOW_BYTES = 1 << 31
"""The window of `zstd --long=31`, with which large corpora are packed."""


def detect(head: bytes) -> str | None:
    """Return the codec of a file that begins so, if it has one."""
    for codec, beginning in _BEGINNINGS.items():
        if re.match(beginning, head):
            return codec
    return None


def unpack(scan: Scan, codec: str) -> None:
    """Unpack all members or frames of the file, and let the scan go on in the copy."""
    copy = scan.open_copy()
    for piece in _read_pieces(scan, codec):
        copy.write(piece)
    scan.file = copy

    head = scan.read_head(512)
    if head[257:263] in (b"ustar\0", b"ustar ") and b"\0" in head[:257]:
        raise scan.error("is a tar archive: unpack it")
    if detect(head):
        raise scan.error("is compressed twice: unpack it once")


def _read_pieces(scan: Scan, codec: str) -> Iterator[bytes]:
    damage: tuple[type[Exception], ...] = (OSError, zlib.error)
    if codec == "zstd":
        damage += (import_package("zstandard").ZstdError,)
    elif codec == "xz":
        damage += (import_module("lzma").LZMAError,)

    pieces = _read_zstd(scan.file) if codec == "zstd" else _read_builtin(scan.file, codec)
    row = 1
    try:
        for piece in pieces:
            row += piece.count(b"\n")
            yield piece
    except EOFError:
        raise scan.error(f"the {codec} data is cut off here; copy the file again", row) from None
    except damage as error:
        raise scan.error(f"the {codec} data is damaged about here: {error}", row) from None


def _read_builtin(file: IO[bytes], codec: str) -> Iterator[bytes]:
    # These are imported late, since some builds of Python lack bz2 or lzma.
    module = import_module({"gzip": "gzip", "bzip2": "bz2", "xz": "lzma"}[codec])
    with module.open(file) as unpacked:
        while piece := unpacked.read1(_PIECE_BYTES):
            yield piece


def _read_zstd(file: IO[bytes]) -> Iterator[bytes]:
    """Unpack frame by frame, since zstandard's stream reader is silent about a cut-off frame."""
    decompressor = import_package("zstandard").ZstdDecompressor(max_window_size=_ZSTD_WINDOW_BYTES)
    packed = file.read(_ZSTD_INPUT_BYTES)
    while packed:
        frame = decompressor.decompressobj()
        yield frame.decompress(packed)
        while not frame.eof:
            packed = file.read(_ZSTD_INPUT_BYTES)
            if not packed:
                raise EOFError
            yield frame.decompress(packed)
        packed = frame.unused_data or file.read(_ZSTD_INPUT_BYTES)
