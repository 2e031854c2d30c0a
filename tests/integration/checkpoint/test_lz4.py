"""Compression by lz4. The unit tests lack that package, since Python 3.15 would compile it."""

import lz4.frame
import pytest

from runtime.checkpoint import compress

DATA = b"weights" * 1000


def test_the_stored_bytes_are_one_frame_of_lz4():
    stored = b"".join(compress.compress(memoryview(DATA), "lz4"))
    assert lz4.frame.decompress(stored) == DATA
    assert compress.decompress(stored, "lz4") == DATA


@pytest.mark.parametrize(
    "damaged",
    [lz4.frame.compress(DATA)[:-5], b"", b"not compressed at all"],
    ids=["cut off", "empty", "something else"],
)
def test_a_damaged_file_is_no_value(damaged):
    with pytest.raises(ValueError):
        compress.decompress(damaged, "lz4")
