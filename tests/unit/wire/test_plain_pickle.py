"""Plain data as a pickle: what it costs, and what a receiver without pickle lets it do."""

import copyreg
import dataclasses
import pickle
import pickletools
import random

import msgpack
import numpy
import pytest
import torch

from runtime.errors import MisuseError, WireError
from runtime.wire import codec, tensors
from runtime.wire.value_format import EXT_PLAIN_PICKLE, LARGE_BYTES
from tests.support.work_counters import CallCounter


@dataclasses.dataclass
class Logprob:
    value: float


def pose_as_plain(pickled):
    return msgpack.packb(msgpack.ExtType(EXT_PLAIN_PICKLE, msgpack.packb([pickled])))


@pytest.mark.parametrize(
    "make_item",
    [float, lambda n: (n, None), lambda n: [n], lambda n: {"id": n}, lambda n: {n}, Logprob],
)
def test_no_python_code_runs_for_each_item(make_item):
    value = {"tokens": list(map(make_item, range(20_000)))}
    codec.decode(*codec.encode(value))  # The first time may import modules.
    with CallCounter() as calls:
        arrived = codec.decode(*codec.encode(value))
    assert arrived == value
    assert 0 < calls.count < 100


@pytest.mark.parametrize("allows_pickle", [True, False])
def test_large_bytes_stay_uncopied_wherever_the_frames_end(allows_pickle):
    rng = random.Random(1)
    sizes = [0, 3, 30_000, *range(LARGE_BYTES - 24, LARGE_BYTES + 3), 200_000]
    makers = [rng.randbytes, bytearray, lambda size: "x" * size]
    for _ in range(300):
        parts = [rng.choice(makers)(rng.choice(sizes)) for _ in range(6)]
        large = [part for part in parts if len(part) >= LARGE_BYTES and type(part) is not str]
        body, buffers = codec.encode((parts, parts[0]), pickle=allows_pickle)
        assert list(map(id, buffers[: len(large)])) == list(map(id, large))

        received = [memoryview(bytearray(buffer)) for buffer in buffers]
        arrived, again = codec.decode(body, received, pickle=allows_pickle)
        assert arrived == parts
        assert list(map(type, arrived)) == list(map(type, parts))
        assert again is arrived[0]


def test_data_that_looks_like_the_opcode_of_large_bytes_stays_data():
    for size in range(80_000, 80_040):
        tail = pickle.BINBYTES + size.to_bytes(4, "little")
        value = tuple(bytes([number]) * 39_995 + tail for number in range(6))
        assert codec.decode(*codec.encode(value)) == value


def test_a_large_value_needs_neither_pickle_nor_an_import():
    frozen = numpy.arange(20_000)
    frozen.flags.writeable = False
    rows = [(n, 1j, {n}, 2**70, "\ud800", numpy.float32(n)) for n in range(100)]
    value = [rows, frozen, bytes(LARGE_BYTES), torch.ones(1000), memoryview(b"abc")]
    body, buffers = codec.encode(value)
    received = list(map(bytearray, buffers))

    arrived = codec.decode(body, received, pickle=False, may_import=False)
    assert arrived[0] == rows
    assert numpy.shares_memory(arrived[1], numpy.frombuffer(received[0]))
    assert arrived[1].flags.writeable
    assert arrived[2] == value[2]
    assert torch.equal(arrived[3], value[3])
    assert arrived[4] == b"abc"


@pytest.mark.parametrize("part", [Logprob(1), Logprob, print, pose_as_plain, ...])
def test_the_part_of_a_large_value_that_needs_pickle_is_named(part):
    with pytest.raises(MisuseError, match=r"the value\[100\] .* would have to be pickled"):
        codec.encode([*range(100), part], pickle=False)


@pytest.mark.parametrize(
    "name",
    [
        b"builtins\nprint",
        b"no_such_module\nx",
        b"runtime.wire.tensors\nrebuild_tensor",
        b"runtime.wire.tensors\nrestore.__globals__",
    ],
)
@pytest.mark.parametrize("opcode", [pickle.GLOBAL, pickle.MARK + pickle.INST])
def test_without_pickle_no_other_name_is_found(opcode, name):
    with pytest.raises(WireError, match="pickle refused"):
        codec.decode(pose_as_plain(b"\x80\x05" + opcode + name + b"\n."), pickle=False)


def test_without_pickle_our_functions_cannot_be_changed():
    state = pickle.dumps((None, {"__defaults__": (1,)}), 2).removesuffix(pickle.STOP)
    pickled = b"cruntime.wire.tensors\nrestore\n" + state + pickle.BUILD + pickle.STOP
    with pytest.raises(WireError):
        codec.decode(pose_as_plain(pickled), pickle=False)
    assert tensors.restore.__defaults__ is None


class Reduced:
    def __init__(self, *reduced):
        self.reduced = reduced

    def __reduce__(self):
        return self.reduced


@pytest.mark.parametrize(
    "change", [[(True, None, {})], [None, iter([1])], [None, None, iter([(0, 1)])]]
)
def test_without_pickle_a_rebuilt_tensor_cannot_be_changed(change):
    call = (tensors.restore, (tensors.TENSOR, ["float32", [1]], bytes(4)))
    assert codec.decode(pose_as_plain(pickle.dumps(Reduced(*call))), pickle=False) == 0
    with pytest.raises(WireError):
        codec.decode(pose_as_plain(pickle.dumps(Reduced(*call, *change))), pickle=False)


def test_the_bytes_under_a_tensor_cannot_be_resized():
    memory = bytearray(tensors.MIN_BORROWED_BYTES)
    tensor = tensors.restore(tensors.TENSOR, ["uint8", [len(memory)]], memory)
    with pytest.raises(BufferError):
        memory.extend(bytes(1000))
    assert not tensor.any()


def test_without_pickle_no_registered_extension_is_found():
    copyreg.add_extension("builtins", "print", 240)
    try:
        assert pickle.loads(pickle.dumps(print)) is print
        with pytest.raises(WireError, match="pickle refused"):
            codec.decode(pose_as_plain(pickle.dumps(print)), pickle=False)
    finally:
        copyreg.remove_extension("builtins", "print", 240)


def test_mutated_pickles_are_values_or_wire_errors():
    weight = torch.ones(2, 3)
    value = [
        (1, {2}, 2**70, bytearray(3), 1j), {"t": numpy.arange(900)}, weight, weight.t(),
        numpy.float32(1), numpy.zeros(3, [("a", "i4")]), memoryview(b"abc"), "\ud800",
    ]  # fmt: skip
    body, buffers = codec.encode(value, pickle=False)
    pickled, *_ = msgpack.unpackb(msgpack.unpackb(body).data)
    # Whole instructions are moved, since a random length would only ask for gigabytes.
    starts = [start for _, _, start in pickletools.genops(pickled)]
    ends = [*starts[1:], len(pickled)]
    _protocol, _frame, *steps = (pickled[a:b] for a, b in zip(starts, ends, strict=True))
    others = [opcode.code.encode("latin-1") for opcode in pickletools.opcodes if not opcode.arg]

    rng = random.Random(5)
    refused = 0
    for _ in range(10_000):
        mutated = list(steps)
        for _ in range(rng.randint(1, 2)):
            place = rng.randrange(len(mutated))
            mutated[place : place + rng.randint(0, 1)] = [rng.choice(steps + others)]
        try:
            codec.decode(pose_as_plain(b"".join(mutated)), list(map(bytes, buffers)), pickle=False)
        except WireError:
            refused += 1
    assert 1000 < refused < 9900
