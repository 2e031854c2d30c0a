"""A log that is emptied, removed or rotated from outside is still written and followed."""

import asyncio
import shutil
from concurrent.futures import ThreadPoolExecutor

import pytest

from runtime.processes.stdio.logfile import BufferedLogFile
from runtime.status import logfiles

pytestmark = pytest.mark.may_block


def truncate(path):
    path.write_bytes(b"")


def remove_folder(path):
    shutil.rmtree(path.parent)


def copy_and_truncate(path):
    shutil.copy(path, f"{path}.1")
    truncate(path)


def rename_and_create(path):
    path.rename(f"{path}-20260101")
    path.touch()


@pytest.mark.parametrize("later", [b"c\n", b"longer than all before\n"])
@pytest.mark.parametrize(
    ("rotate", "rest"),
    [
        (truncate, b""),
        (remove_folder, b""),
        (copy_and_truncate, b"unread\n"),
        (rename_and_create, b"unread\n"),
    ],
)
async def test_writer_and_follower_go_on(tmp_path, rotate, rest, later):
    path = tmp_path / "attempt_0/t/0/stdout.log"
    query = logfiles.LogQuery(lines=0)

    async def write(data):
        await log.write(data)
        while not (path.exists() and path.read_bytes().endswith(data)):  # noqa: ASYNC110
            await asyncio.sleep(0.001)

    with ThreadPoolExecutor(1) as executor:
        log = BufferedLogFile(str(path), executor, pytest.fail)
        writer = asyncio.create_task(log.run())
        await write(b"first\n")
        start = logfiles.read(str(tmp_path), query)
        await write(b"unread\n")
        rotate(path)
        await log.write(later)
        log.end()
        await writer

    assert path.read_bytes() == later
    batches = [logfiles.read(str(tmp_path), query, start.positions)]
    while batches[-1].more:
        batches.append(logfiles.read(str(tmp_path), query, batches[-1].positions))
    assert b"".join(piece.data for batch in batches for piece in batch.pieces) == rest + later
