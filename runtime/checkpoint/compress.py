"""Compress and decompress checkpoints of bytes.

gzip comes with Python. The packages for zstd and lz4 are imported when they are first needed.
Equal bytes give equal output, so ranks that save the same bytes still share one file.
"""

from __future__ import annotations

import importlib
import zlib
from collections.abc import Iterator
from typing import Any

from runtime.errors import ConfigError
from runtime.storage.store import WRITE_BYTES

_PACKAGES_BY_COMPRESSION = {"zstd": ("zstandard", "zstandard"), "lz4": ("lz4.frame", "lz4")}
"""The module to import and the package to install, for each compression that needs one."""
_GZIP_WBITS = 16 + zlib.MAX_WBITS
_FASTEST_LEVEL = 1
"""Weights hardly compress: the quickest level loses little and keeps up with a disk best."""


def check_available(compression: str | None) -> None:
    """Raise `ConfigError` unless this compression exists and its package is installed."""
    if compression not in (None, "gzip", *_PACKAGES_BY_COMPRESSION):
        raise ConfigError(f"compression={compression!r}: choose from 'none', 'gzip', 'zstd', 'lz4'")
    if compression in _PACKAGES_BY_COMPRESSION:
        _import_codec(compression)


def compress(data: memoryview, compression: str | None) -> Iterator[bytes | memoryview]:
    """Yield the stored form of `data` in parts, so that writing can begin at once."""
    parts = (data[i : i + WRITE_BYTES] for i in range(0, len(data), WRITE_BYTES))
    if compression is None:
        yield from parts
        return
    compressor: Any
    if compression == "gzip":
        compressor = zlib.compressobj(_FASTEST_LEVEL, wbits=_GZIP_WBITS)
    elif compression == "zstd":
        compressor = _import_codec("zstd").ZstdCompressor(level=_FASTEST_LEVEL).compressobj()
    else:
        compressor = _import_codec("lz4").LZ4FrameCompressor()
        yield compressor.begin()
    for part in parts:
        yield compressor.compress(part)
    yield compressor.flush()


def decompress(stored: bytes, compression: str | None) -> bytes:
    """Return the bytes that were saved. Raise `ValueError` if `stored` cannot be decompressed."""
    if compression is None:
        return stored
    try:
        if compression == "lz4":
            data: bytes = _import_codec("lz4").decompress(stored)
            return data
        stream: Any = zlib.decompressobj(wbits=_GZIP_WBITS)
        if compression == "zstd":
            stream = _import_codec("zstd").ZstdDecompressor().decompressobj()
        decompressed: bytes = stream.decompress(stored)
        if not stream.eof:
            raise ValueError("the data is truncated")
        return decompressed
    except ConfigError:
        raise
    except Exception as error:  # Each package has its own classes of errors.
        raise ValueError(f"not {compression} data: {error}") from error


def _import_codec(compression: str) -> Any:
    module, package = _PACKAGES_BY_COMPRESSION[compression]
    try:
        return importlib.import_module(module)
    except ImportError:
        raise ConfigError(
            f"compression={compression!r} needs the package {package}, which is not installed "
            f"here: `pip install {package}`, or use 'gzip'"
        ) from None
