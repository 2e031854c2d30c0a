"""Unpack compressed files into their copies. The codec is told by the content, not by the name."""

from __future__ import annotations

import gzip
import re
import zlib
from collections.abc import Callable, Iterator
from importlib import import_module
from typing import IO, Any

from runtime.datasets.formats.scanning import FileScan, import_package, is_system_error

_MAGIC_BYTES_BY_CODEC = {
    "gzip": rb"\x1f\x8b\x08",
    "zstd": rb"\x28\xb5\x2f\xfd|[\x50-\x5f]\x2a\x4d\x18",  # pzstd begins with a skippable frame.
    "bzip2": rb"BZh[1-9](1AY&SY|\x17rE8P)",
    "xz": rb"\xfd7zXZ",
}
_CHUNK_BYTES = 1 << 20
_ZSTD_INPUT_BYTES = 4096
"""zstandard cannot limit its output, and this much input gives 128 MiB at most."""
_ZSTD_WINDOW_BYTES = 1 << 31
"""The window of `zstd --long=31`, with which large corpora are packed."""


def detect_codec(head: bytes) -> str | None:
    """Return the compression codec that a file's first bytes indicate, if any."""
    for codec, beginning in _MAGIC_BYTES_BY_CODEC.items():
        if re.match(beginning, head):
            return codec
    return None


def refuse_compressed_table(scan: FileScan) -> None:
    """Refuse a compressed table. Tables have compression of their own, within the file."""
    codec = detect_codec(scan.read_head())
    if codec:
        raise scan.make_error(f"is compressed with {codec} as a whole: unpack it")


def unpack(scan: FileScan, codec: str) -> None:
    """Unpack all members or frames of the file, and let the scan go on in the copy."""
    copy = scan.open_copy()
    for chunk in _read_decompressed_chunks(scan, codec):
        copy.write(chunk)
    scan.file = copy

    head = scan.read_head(512)
    if head[257:263] in (b"ustar\0", b"ustar ") and b"\0" in head[:257]:
        raise scan.make_error("is a tar archive: unpack it")
    if detect_codec(head):
        raise scan.make_error("is compressed twice: unpack it once")


def _read_decompressed_chunks(scan: FileScan, codec: str) -> Iterator[bytes]:
    """Yield the unpacked bytes of a file. Raise `DatasetError` with the row if it is damaged."""
    # bz2 and lzma are imported late, since some builds of Python lack them.
    damage: type[Exception]
    if codec == "gzip":
        chunks = _read_gzip(scan.file)
        damage = zlib.error
    elif codec == "zstd":
        chunks = _read_zstd(scan.file)
        damage = import_package("zstandard").ZstdError
    elif codec == "xz":
        chunks = _read_concatenated_streams(scan.file, import_module("lzma").LZMADecompressor)
        damage = import_module("lzma").LZMAError
    else:
        chunks = _read_concatenated_streams(scan.file, import_module("bz2").BZ2Decompressor)
        damage = OSError

    try:
        yield from chunks
    except EOFError:
        problem = f"the {codec} data is cut off here; copy the file again"
        raise scan.make_error(problem, _find_last_unpacked_row(scan)) from None
    except (damage, gzip.BadGzipFile) as error:
        if is_system_error(error):
            raise
        problem = f"the {codec} data is damaged about here: {error}"
        raise scan.make_error(problem, _find_last_unpacked_row(scan)) from None


def _find_last_unpacked_row(scan: FileScan) -> int:
    """Return the number of the row at which the copy ends.

    Counting the rows while they are unpacked would add a tenth to every scan.
    """
    copy = scan.open_copy()
    copy.seek(0)
    row = 1
    while chunk := copy.read(_CHUNK_BYTES):
        row += chunk.count(b"\n")
    return row


def _read_gzip(file: IO[bytes]) -> Iterator[bytes]:
    with gzip.open(file) as unpacked:
        while chunk := unpacked.read1(_CHUNK_BYTES):
            yield chunk


def _read_concatenated_streams(
    file: IO[bytes], make_decompressor: Callable[[], Any]
) -> Iterator[bytes]:
    """Unpack stream by stream, since `bz2.open` and `lzma.open` end silently at a damaged one."""
    packed = file.read(_CHUNK_BYTES)
    while packed:
        stream = make_decompressor()
        yield stream.decompress(packed, _CHUNK_BYTES)
        while not stream.eof:
            packed = file.read(_CHUNK_BYTES) if stream.needs_input else b""
            if stream.needs_input and not packed:
                raise EOFError
            yield stream.decompress(packed, _CHUNK_BYTES)
        # xz allows zeros between streams.
        packed = stream.unused_data.lstrip(b"\0")
        while not packed and (more := file.read(_CHUNK_BYTES)):
            packed = more.lstrip(b"\0")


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
