"""An event loop that lets go of a large buffer leaves the freeing to another thread."""

import gc
import os
import socket
import weakref

import pytest

from runtime.base import syscalls
from runtime.base.concurrency.freeing import SLOW_FREE_BYTES
from runtime.errors import WireError
from runtime.processes import descriptors
from runtime.transport import segments
from runtime.transport.arena import ArenaTable
from runtime.transport.base import copy_buffers
from runtime.transport.memory import allocate
from runtime.transport.shared_memory import MIN_SHARED_BYTES, SharedMemoryPool, map_received
from runtime.transport.unix_connection import UnixConnection
from tests.support.freeing import count_descriptors, pause_freeing

pytestmark = pytest.mark.may_block

NAME = "of-a-dead-sender"


def create_memory(size):
    fd = syscalls.memfd_create(NAME)
    os.ftruncate(fd, size)
    return fd


def is_mapped():
    with open("/proc/self/maps") as maps:
        return NAME in maps.read()


@pytest.fixture
def pool():
    table = ArenaTable(2 * SLOW_FREE_BYTES, 1)
    pool = SharedMemoryPool.from_spec(table.make_spec(0))
    yield pool
    pool.close()
    os.close(table._fd)


async def test_a_received_segment_is_released_at_once_and_unmapped_later():
    releases = []
    view = map_received(create_memory(2 * SLOW_FREE_BYTES + 4096), releases.append)
    async with pause_freeing():
        del view
        assert releases == [True]
        assert is_mapped()
        assert count_descriptors(NAME) == 1
    assert not is_mapped()
    assert count_descriptors(NAME) == 0


async def test_a_small_segment_is_unmapped_in_place():
    view = map_received(create_memory(MIN_SHARED_BYTES), bool)
    async with pause_freeing():
        del view
        assert not is_mapped()


def test_no_thread_keeps_the_gil_while_it_unmaps_a_large_segment(monkeypatch):
    view = map_received(create_memory(SLOW_FREE_BYTES), bool)
    monkeypatch.setattr(segments, "_libc", None)
    del view
    assert not is_mapped()


async def test_a_segment_that_is_being_freed_takes_no_room_in_the_arena(pool):
    pool.reserve([SLOW_FREE_BYTES])
    descriptor_count = count_descriptors("runtime")
    async with pause_freeing():
        writer = pool.reserve([2 * SLOW_FREE_BYTES])
        assert writer is not None
        assert count_descriptors("runtime") == descriptor_count + 1
    assert count_descriptors("runtime") == descriptor_count


def test_the_pool_is_not_locked_while_it_frees(pool, monkeypatch):
    close_now = segments.SharedSegment.close_now
    was_locked = []

    def note_and_close(segment):
        was_locked.append(pool._lock.locked())
        close_now(segment)

    monkeypatch.setattr(segments.SharedSegment, "close_now", note_and_close)
    pool.reserve([SLOW_FREE_BYTES])
    pool.reserve([2 * SLOW_FREE_BYTES])
    pool.free_idle(0.0)
    assert was_locked == [False, False]


@pytest.mark.parametrize("is_read", [False, True], ids=["in the socket", "not taken"])
async def test_a_closed_connection_may_have_the_last_descriptor(is_read):
    own_end, senders_end = socket.socketpair()
    connection = UnixConnection(own_end, on_readable=bool, on_drained=bool, on_broken=bool)
    memory_fd = create_memory(SLOW_FREE_BYTES)
    with senders_end:
        descriptors.send(senders_end, memory_fd)
        os.close(memory_fd)
    if is_read:
        connection.receive_into(memoryview(bytearray(1)))
    async with pause_freeing():
        connection.close()
        assert count_descriptors(NAME) == is_read
        assert (own_end.fileno() < 0) == is_read
    assert count_descriptors(NAME) == 0
    assert own_end.fileno() < 0


@pytest.mark.parametrize("origin", ["received", "staged", "staged beside a full arena"])
async def test_private_memory_is_unmapped_on_another_thread(origin, pool):
    source = bytearray(b"abc") * SLOW_FREE_BYTES
    if origin == "received":
        view = allocate(len(source))
        view[:] = source
    elif origin == "staged":
        (view,) = copy_buffers([source])
    else:
        (view,) = pool.stage([source])
    assert source == view
    mapping = weakref.ref(view.obj)
    async with pause_freeing():
        del view
        assert not mapping().closed
    assert mapping() is None or mapping().closed


async def test_private_memory_may_be_part_of_a_cycle_or_be_refused(caplog):
    cycle = [allocate(SLOW_FREE_BYTES)]
    cycle.append(cycle)
    async with pause_freeing():
        del cycle
        gc.collect()
        with pytest.raises(WireError):
            allocate(1 << 60)
    assert not caplog.text
