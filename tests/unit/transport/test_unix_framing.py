"""A byte stream gives the same messages however it is cut. Each fault has a fixed reason."""

from __future__ import annotations

import struct

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from runtime.errors import WireError
from runtime.transport.unix_framing import (
    HANDLE_FLAG,
    LARGE_PART_BYTES,
    MAX_SMALL_MESSAGE_BYTES,
    PREFIX,
    SCRATCH_BYTES,
    StreamDecoder,
    encode,
    make_scratch,
)
from runtime.wire.frames import FrameLimits

LIMITS = FrameLimits()
SIZES = st.sampled_from(
    [
        0,
        1,
        7,
        5000,
        LARGE_PART_BYTES - 1,
        LARGE_PART_BYTES,
        LARGE_PART_BYTES + 1,
        200_000,
        MAX_SMALL_MESSAGE_BYTES + 3,
    ]
)


def decoded(data: bytes, cuts: list[int], space: memoryview) -> list[tuple[list[bytes], int]]:
    """Every message of `data`, which comes in pieces of these sizes, over and over."""
    decoder = StreamDecoder(space, LIMITS)
    found = []
    at = 0
    turn = 0
    while at < len(data):
        room = decoder.get_buffer()
        assert len(room) > 0
        piece = data[at : at + min(len(room), cuts[turn % len(cuts)])]
        room[: len(piece)] = piece
        at, turn = at + len(piece), turn + 1
        for parts in decoder.parse_messages(len(piece)):
            for part in parts:
                held_bytes = len(memoryview(part).obj)
                assert held_bytes < 8 * len(part) + 64, "a kept part holds little more than itself"
            found.append(([bytes(part) for part in parts], decoder.descriptor_count))
        space[: len(piece)] = b"\xee" * len(piece)  # others use it, too
    assert (decoder._leftover, decoder._blocks) == (b"", [])
    return found


@given(
    st.lists(st.tuples(st.integers(1, 300), st.lists(SIZES, max_size=4)), min_size=1, max_size=6),
    st.lists(st.integers(1, 300_000), min_size=1, max_size=5),
)
@settings(max_examples=60, deadline=None, suppress_health_check=[HealthCheck.too_slow])
def test_the_messages_come_out_however_the_stream_is_cut(
    shapes: list[tuple[int, list[int]]], cuts: list[int]
) -> None:
    messages = [
        [b"h" * head, *(bytes([number]) * size for number, size in enumerate(sizes, 1))]
        for head, sizes in shapes
    ]
    data = b"".join(
        b"".join(encode(parts, frozenset(), number)) for number, parts in enumerate(messages)
    )
    cuts = [max(cut, len(data) // 200) for cut in cuts]
    found = decoded(data, cuts, make_scratch())
    assert found == [(parts, number) for number, parts in enumerate(messages)]


def test_many_large_parts_do_not_share_one_block():
    parts = [b"head", *(bytes([index]) * 100_000 for index in range(40))]
    data = b"".join(encode(parts, frozenset(), 0))
    assert decoded(data, [300_000], make_scratch()) == [(parts, 0)]


def test_a_small_message_may_come_byte_by_byte() -> None:
    parts: list[bytes] = [b"head", b"one", b"", b"three"]
    data = b"".join(encode(parts, frozenset(), 0)) * 2
    assert decoded(data, [1], make_scratch()) == [(parts, 0)] * 2


def test_large_parts_are_written_from_where_they_lie_and_received_writable() -> None:
    large = bytearray(LARGE_PART_BYTES)
    chunks = encode([b"h", large, b"s"], frozenset(), 0)
    assert [len(chunk) for chunk in chunks] == [12 + 16 + 1, LARGE_PART_BYTES, 1]
    large[0] = 7
    assert chunks[1][0] == 7
    decoder = StreamDecoder(make_scratch(), LIMITS)
    data = b"".join(chunks)
    found = []
    while not found:
        room = decoder.get_buffer()
        piece, data = data[: len(room)], data[len(room) :]
        room[: len(piece)] = piece
        found += decoder.parse_messages(len(piece))
    [parts] = found
    assert data == b""
    view = memoryview(parts[1])
    assert not view.readonly
    assert view[0] == 7


def test_the_scratch_buffer_holds_the_part_sizes_of_a_batch_with_many_turns() -> None:
    assert LIMITS.buffers >= LIMITS.record_buffers > 8192 * 50
    assert PREFIX.size + 8 * LIMITS.buffers + LARGE_PART_BYTES <= SCRATCH_BYTES


def test_handles_are_told_apart_from_buffers() -> None:
    data = b"".join(encode([b"h", b"buffer", bytes(20)], frozenset({2}), 0))
    decoder = StreamDecoder(make_scratch(), LIMITS)
    decoder.get_buffer()[: len(data)] = data
    assert list(decoder.parse_messages(len(data))) == [[b"h", b"buffer", bytes(20)]]
    assert decoder.handle_indexes == [2]
    plain = b"".join(encode([b"h"], frozenset(), 0))
    decoder.get_buffer()[: len(plain)] = plain
    assert list(decoder.parse_messages(len(plain))) == [[b"h"]]
    assert decoder.handle_indexes == []


@pytest.mark.parametrize(
    ("data", "phrase"),
    [
        (PREFIX.pack(LIMITS.batch_bytes + 1, 0, 0), "oversized header"),
        (PREFIX.pack(0, 1, 0), "oversized header"),
        (PREFIX.pack(1, LIMITS.buffers + 1, 0), "buffer count"),
        (PREFIX.pack(1, 1, 0) + struct.pack("<Q", LIMITS.buffer_bytes + 1), "oversized buffer"),
        (PREFIX.pack(1, 1, 0) + struct.pack("<Q", HANDLE_FLAG | 65), "oversized buffer"),
        (PREFIX.pack(1, 1, 0) + struct.pack("<Q", HANDLE_FLAG), "oversized buffer"),
    ],
)
def test_what_is_more_than_allowed_is_refused_before_it_comes(data: bytes, phrase: str) -> None:
    decoder = StreamDecoder(make_scratch(), LIMITS)
    decoder.get_buffer()[: len(data)] = data
    with pytest.raises(WireError) as caught:
        list(decoder.parse_messages(len(data)))
    assert caught.value.reason == phrase
