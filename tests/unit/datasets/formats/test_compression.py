"""Compressed files are read to their end, or refused."""

import bz2
import gzip
import io
import lzma
import tarfile

import pytest
import zstandard

from runtime import DatasetError

CODECS = {
    "gzip": gzip.compress,
    "zstd": zstandard.ZstdCompressor(write_checksum=True).compress,
    "bzip2": bz2.compress,
    "xz": lzma.compress,
}
SKIPPABLE_FRAME = b"\x50\x2a\x4d\x18\x04\0\0\0size"


@pytest.fixture(params=CODECS)
def compress(request):
    return CODECS[request.param]


def test_all_members_are_read_whatever_the_name(read, compress):
    data = compress(b'{"n": 1}\n{"n"') + compress(b"") + compress(b": 2}\n")
    assert read(data, "a.jsonl") == [{"n": 1}, {"n": 2}]


def test_the_ending_before_that_of_the_codec_counts(read):
    assert read(gzip.compress(b"[1, 2]"), "a.json.gz") == [1, 2]
    assert read(gzip.compress(b"text\na,b\n"), "a.tsv.gz") == [{"text": "a,b"}]
    assert read(gzip.compress(b'{"a": {"0": 5}}'), "a.json.gz") == [{"a": 5}]


def test_the_skippable_frames_of_pzstd_are_skipped(read):
    assert read((SKIPPABLE_FRAME + zstandard.compress(b"a\n")) * 2, "a.txt.zst") == ["a", "a"]


def test_a_later_member_that_is_cut_off_or_damaged_is_refused(read, compress):
    member = compress(b"a\nb\n")
    for length in range(1, len(member)):
        with pytest.raises(DatasetError, match=r"a.txt, row [345]: .*(cut off|damaged)"):
            read(member + member[:length], "a.txt")

    damaged = bytearray(member)
    damaged[len(member) // 2] ^= 0xFF
    with pytest.raises(DatasetError, match=r"cut off|damaged"):
        read(member + damaged + member, "a.txt")


def test_archives_are_refused(read):
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w:gz") as tar:
        tar.addfile(tarfile.TarInfo("a.txt"))
    with pytest.raises(DatasetError, match="tar archive"):
        read(archive.getvalue(), "a.txt.gz")
    with pytest.raises(DatasetError, match="compressed twice"):
        read(gzip.compress(gzip.compress(b"a")), "a.txt.gz")
