"""Read TFRecord files: each record is its length, a checksum, its bytes, and their checksum."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from runtime.datasets.formats.scanning import Decoder, Decoding, FileScan, import_package

_LENGTH_BYTES = 8
_CHECKSUM_BYTES = 4
_HEADER_BYTES = _LENGTH_BYTES + _CHECKSUM_BYTES


def scan(file_scan: FileScan) -> Iterator[int]:
    """Check each record, and yield the byte offsets of the record boundaries."""
    yield 0
    yield from rescan(file_scan, 0)


def rescan(file_scan: FileScan, start: int) -> Iterator[int]:
    """Yield the end offset of each record after byte `start`."""
    unwrap = _make_checksum_verifier()
    file = file_scan.file
    file.seek(start)
    row = 1
    while header := file.read(_HEADER_BYTES):
        try:
            length = int.from_bytes(unwrap(header), "little")
            unwrap(file.read(length + _CHECKSUM_BYTES))
        except ValueError:
            problem = "the record is damaged or cut off, or this is no TFRecord file"
            raise file_scan.make_error(problem, row) from None
        yield file.tell()
        row += 1


def make_decoder(decoding: Decoding) -> Decoder:
    """Return the decoder of a record, which checks its bytes again."""
    unwrap = _make_checksum_verifier()
    return lambda record: unwrap(record[_HEADER_BYTES:])


def _make_checksum_verifier() -> Callable[[bytes], bytes]:
    """Return a function that checks and drops the masked CRC-32C at the end of some bytes."""
    crc32c = import_package("google_crc32c").value

    def unwrap(checked: bytes) -> bytes:
        data = bytes(checked[:-_CHECKSUM_BYTES])
        crc = crc32c(data)
        masked = ((crc >> 15 | crc << 17) + 0xA282EAD8) & 0xFFFFFFFF
        if checked[-_CHECKSUM_BYTES:] != masked.to_bytes(_CHECKSUM_BYTES, "little"):
            raise ValueError("the checksum of a record is wrong")
        return data

    return unwrap
