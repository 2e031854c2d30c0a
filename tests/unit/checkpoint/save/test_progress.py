"""What a writer reports as progress."""

import threading

import pytest

from runtime.checkpoint.save import progress
from runtime.checkpoint.save.progress import WriteProgress
from runtime.storage import caches

pytestmark = pytest.mark.may_block


@pytest.fixture(autouse=True)
def short_interval(monkeypatch):
    monkeypatch.setattr(progress, "_REPORT_INTERVAL_S", 0.001)


def test_each_piece_is_reported_once_and_a_standstill_is_not(monkeypatch):
    monkeypatch.setattr(progress, "_PIECE_BYTES", 2)
    reports = threading.Semaphore(0)
    write_progress = WriteProgress(is_s3=False)
    pieces = []
    with write_progress.reporting(reports.release):
        for piece in write_progress.cut_into_pieces([memoryview(b"abc"), memoryview(b"d")]):
            pieces.append(bytes(piece))
            assert reports.acquire(timeout=60)
        assert not reports.acquire(timeout=0.05)
    assert pieces == [b"ab", b"c", b"d"]


@pytest.mark.parametrize("path", ["/nfs/run", "s3://bucket/run"])
def test_a_wait_for_a_cache_or_for_s3_counts_as_progress(path, monkeypatch):
    monkeypatch.setattr(caches, "_has_caches", lambda folder: folder.startswith("/"))
    reported = threading.Event()

    def look():
        if not reported.is_set():
            raise TimeoutError

    with WriteProgress(is_s3=path.startswith("s3:")).reporting(reported.set):
        caches.wait_until_visible(path, look, TimeoutError)
        assert reported.wait(60)
