"""One Python value as a msgpack body and raw buffers beside it, and back, with every type as it was.

msgpack alone carries None, bool, int, float, str, bytes, list and dict. Types that it would change in
silence or not take (tuple, set, bytearray, big int, tensors …) become extension types; bytes of 64 KiB and
more, tensors and arrays lie in buffers beside the body, uncopied. Such a value that occurs again is only
referred to, so it travels once and is one object over there, too. (Tuples and frozensets are copied: with
references a small body could make a key that takes for ever, or all of the stack, to hash.) The first value of
any other type makes the *whole* value a pickle (protocol 5, buffers beside it): objects that share a part still
share it over there. The same is done for a list or dict that occurs twice in a value.

Depth: msgpack packs and unpacks 1,024 lists inside of each other, and pickling goes as deep as Python's recursion
limit; what is deeper is refused by the sender. A tuple or set inside of another one is unpacked by a call of msgpack
inside of another one, and each takes 41 KiB of the receiver's C stack. So values with more than 16 of them inside
of each other are pickled (unpickling does not recurse), and a receiver refuses bodies that go deeper.

With `pickle=False` nothing is pickled and, what counts, nothing is unpickled: not even for errors.
"""

from __future__ import annotations

import copyreg
import importlib
import io
import pickle as pickling
import sys
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import msgpack

from runtime.base.imports import get_imported
from runtime.errors import MisuseError, WireError
from runtime.wire import reducers, tensors
from runtime.wire.frames import Buffer
from runtime.wire.gpu_copies import GpuBytes, GpuCopy, GpuMode
from runtime.wire.sharded import ShardError

APART_BYTES = 64 * 1024
"""bytes, bytearrays and pickles from this size on lie in a buffer of their own, uncopied."""
INLINE_TENSOR_BYTES = 2048
"""Smaller tensors lie in the body: a buffer of its own costs more than the copy."""

_PICKLE, _TUPLE, _SET, _FROZENSET, _BIG_INT, _BYTEARRAY, _COMPLEX = range(1, 8)
_APART, _MEMORYVIEW, _ODD_STR, _TENSOR, _AGAIN = range(8, 13)

_MAX_NESTED = 16
"""Tuples and sets inside of each other, in a body."""

_FROZEN: dict[type, int] = {tuple: _TUPLE, frozenset: _FROZENSET}
_LEAVES = frozenset({type(None), bool, int, float, str})
_GPU_MODES = {
    True: {False: GpuMode.COPY, True: GpuMode.LEAVE},
    False: {False: GpuMode.QUEUE, True: GpuMode.QUEUE},
}
"""By `wait_for_gpu`, then by `for_staging`."""
_INT_RANGE = range(-(2**63), 2**64)
_pack = msgpack.Packer(strict_types=True).pack  # runs no code of ours or of users while it packs


RAISED = (Exception, SystemExit)
"""What users' code may raise while it is pickled or unpickled: a module imported then may call `exit`."""


class Encoded(NamedTuple):
    """A value on its way: `body` is msgpack, `buffers` are what it refers to."""

    body: bytes
    buffers: list[Buffer]


class _NotPlain(Exception):
    """There is something that only pickle can carry: `args[0]`."""


class _Shared(Exception):
    """A list or dict occurs twice."""


def encode(
    value: Any,
    *,
    pickle: bool = True,
    what: str = "the value",
    wait_for_gpu: bool = True,
    for_staging: bool = False,
) -> Encoded:
    """Take `value` apart. What lies in the buffers must not change until it has left.

    With `for_staging`, or without `wait_for_gpu`, some buffers may still be on a GPU
    (`wire.gpu_copies`). Only `Endpoint.stage` can take those.

    Raises `MisuseError`, naming the type and its place in `what`, for what cannot be pickled, or would have
    to be although `pickle` is off.
    """
    gpu_mode = _GPU_MODES[wait_for_gpu][for_staging]
    try:
        try:
            if type(value) in _LEAVES or (type(value) is bytes and len(value) < APART_BYTES):
                return tuple.__new__(Encoded, (_pack(value), []))
            return _encode_plain(value, gpu_mode, share=not pickle)
        except (OverflowError, UnicodeEncodeError):
            # An int or str, seen by msgpack only, that it cannot carry: look at each one.
            return _encode_plain(value, gpu_mode, share=not pickle, careful=True)
    except (_NotPlain, _Shared, RecursionError, ValueError) as error:
        if pickle:
            return _encode_pickle(value, what, gpu_mode)
        if isinstance(error, _NotPlain):
            raise _refusal(value, error.args[0], what) from None
        raise MisuseError(f"{what} cannot be sent without pickle: nested too deeply") from error


def encode_leaves(values: Sequence[Any]) -> Encoded | None:
    """`[values, None]`, where none of them needs to be taken apart: most calls are such. Else None."""
    for value in values:
        kind = type(value)
        if kind not in _LEAVES and (kind is not bytes or len(value) >= APART_BYTES):
            return None
    try:
        return tuple.__new__(Encoded, (_pack([list(values), None]), []))
    except (OverflowError, UnicodeEncodeError):
        return None


def _encode_plain(value: Any, gpu_mode: GpuMode, *, share: bool, careful: bool = False) -> Encoded:
    buffers: list[Buffer] = []
    encoder = _Encoder(buffers, gpu_mode, share=share, careful=careful)
    return Encoded(_pack(encoder.plain(value)), buffers)


class _Encoder:
    """Turns one value into what msgpack packs as it is."""

    def __init__(
        self, buffers: list[Any], gpu_mode: GpuMode, *, share: bool, careful: bool
    ) -> None:
        self._gpu_mode = gpu_mode
        self._buffers = buffers
        self._share = share
        self._seen: set[int] = set()
        self._numbers: dict[int, int] = {}  # which reference means the object of an id
        self._reading: tensors.TensorEncodingState | None = (
            None  # made for the first tensor: most have none
        )
        self._nested = 0
        self._leaves: frozenset[type] = frozenset({type(None), bool, float}) if careful else _LEAVES

    def plain(self, value: Any) -> Any:
        """`value` itself where msgpack can carry it; containers are made anew only where they must be."""
        kind = type(value)
        leaves = self._leaves
        if kind in leaves:
            return value
        if kind is list:
            self._see(value)
            if leaves.issuperset(map(type, value)):
                return value
            return [item if type(item) in leaves else self.plain(item) for item in value]
        if kind is dict:
            self._see(value)
            if leaves.issuperset(map(type, value)) and leaves.issuperset(map(type, value.values())):
                return value
            made = {self.plain(key): self.plain(item) for key, item in value.items()}
            if len(made) != len(value):  # keys such as two NaNs are alike in msgpack
                raise _NotPlain(value)
            return made
        if kind is bytes and len(value) < APART_BYTES:
            return value
        if kind in _FROZEN:
            return self._sequence(_FROZEN[kind], value)
        number = self._numbers.get(id(value))
        if number is not None:
            return msgpack.ExtType(_AGAIN, number.to_bytes(4, "little"))
        made = _SPECIAL.get(kind, _Encoder._tensor)(self, value)
        if type(made) is msgpack.ExtType:
            self._numbers[id(value)] = len(self._numbers)
        return made

    def _see(self, value: object) -> None:
        if id(value) in self._seen and not self._share:
            raise _Shared
        self._seen.add(id(value))

    def _sequence(self, code: int, value: Any) -> Any:
        if self._leaves.issuperset(map(type, value)):
            return msgpack.ExtType(code, _pack(list(value)))
        if self._nested == _MAX_NESTED:
            raise RecursionError
        self._nested += 1
        data = _pack([self.plain(item) for item in value])
        self._nested -= 1
        return msgpack.ExtType(code, data)

    def _tensor(self, value: Any) -> Any:
        describe = tensors.describer(type(value))
        if describe is None:
            raise _NotPlain(value)
        if self._reading is None:
            self._reading = tensors.TensorEncodingState(self._gpu_mode)
        described = describe(value, self._reading)
        if described is None:
            raise _NotPlain(value)
        which, description, source = described
        place: Any
        if type(source) not in (memoryview, bytes, GpuCopy, GpuBytes):
            place = [self._numbers[id(source)]]
        elif len(source) < INLINE_TENSOR_BYTES and type(source) is not GpuCopy:
            place = bytes(source)
        else:
            place = len(self._buffers)
            self._buffers.append(source)
        return msgpack.ExtType(_TENSOR, _pack([which, description, place]))

    def _apart(self, value: bytes | bytearray) -> Any:
        self._buffers.append(value)
        return msgpack.ExtType(_APART, _pack([type(value) is bytearray, len(self._buffers) - 1]))

    def _bytearray(self, value: bytearray) -> Any:
        if len(value) >= APART_BYTES:
            return self._apart(value)
        return msgpack.ExtType(_BYTEARRAY, bytes(value))

    def _memoryview(self, value: memoryview) -> Any:
        if not value.contiguous or value.nbytes == 0:
            raise _NotPlain(value)
        self._buffers.append(value.cast("B"))
        place = len(self._buffers) - 1
        return msgpack.ExtType(_MEMORYVIEW, _pack([value.format, list(value.shape or ()), place]))

    def _int(self, value: int) -> Any:
        if value in _INT_RANGE:
            return value
        size = value.bit_length() // 8 + 1
        return msgpack.ExtType(_BIG_INT, value.to_bytes(size, "little", signed=True))

    def _str(self, value: str) -> Any:
        try:
            value.encode()
        except UnicodeEncodeError:
            return msgpack.ExtType(_ODD_STR, value.encode("utf-8", "surrogatepass"))
        return value

    def _complex(self, value: complex) -> Any:
        return msgpack.ExtType(_COMPLEX, _pack([value.real, value.imag]))


_SPECIAL: dict[type, Callable[[_Encoder, Any], Any]] = {
    set: lambda encoder, value: encoder._sequence(_SET, value),
    bytes: _Encoder._apart,
    bytearray: _Encoder._bytearray,
    memoryview: _Encoder._memoryview,
    int: _Encoder._int,
    str: _Encoder._str,
    complex: _Encoder._complex,
}


# pickle


def _encode_pickle(value: Any, what: str, gpu_mode: GpuMode) -> Encoded:
    try:
        return dump(value, gpu_mode)
    except RAISED as error:
        raise _unpicklable(value, error, what) from error


def dump(value: Any, gpu_mode: GpuMode = GpuMode.COPY) -> Encoded:
    """`value` as a pickle, whatever it is. Raises what pickling it raises."""
    buffers: list[Buffer] = []
    stream = io.BytesIO()
    _pickler(stream, buffers, tensors.TensorEncodingState(gpu_mode)).dump(value)
    data = stream.getbuffer()
    if len(data) < APART_BYTES:
        return Encoded(_pack(msgpack.ExtType(_PICKLE, bytes(data))), buffers)
    buffers.append(data)
    return Encoded(_pack(msgpack.ExtType(_PICKLE, b"")), buffers)


PICKLER: type[pickling.Pickler] = pickling.Pickler
"""`by_value` replaces it in processes that send code."""


def _pickler(
    stream: io.BytesIO, buffers: list[Any], reading: tensors.TensorEncodingState
) -> pickling.Pickler:
    """One that keeps buffers apart, of torch tensors too (torch's own pickles copy them)."""

    def keep(buffer: pickling.PickleBuffer) -> bool:
        if id(buffer) in reading.gpu_copies:
            _, copy = reading.gpu_copies[id(buffer)]
            buffers.append(copy)
            return False
        raw = buffer.raw()
        if raw.nbytes < INLINE_TENSOR_BYTES:
            return True
        buffers.append(raw)
        return False

    pickler = PICKLER(stream, protocol=5, buffer_callback=keep)
    add_tensor_reducers(pickler, reading)
    return pickler


def add_tensor_reducers(pickler: pickling.Pickler, reading: tensors.TensorEncodingState) -> None:
    """Make `pickler` hand the bytes of tensors to its `buffer_callback`."""
    if get_imported("torch") is None:
        return
    others: Any = getattr(pickler, "dispatch_table", copyreg.dispatch_table)
    table = reducers.DispatchTable(reading, others)
    # By the descriptor: an attribute of a subclass would hide it from the C pickler.
    vars(pickling.Pickler)["dispatch_table"].__set__(pickler, table)


def _try_pickle(value: Any) -> BaseException | None:
    try:
        dump(value)
    except RAISED as error:
        return error
    return None


def _unpicklable(value: Any, error: BaseException, what: str) -> MisuseError:
    """Says which part of `value` it was: goes down into the child that fails in the same way by itself."""
    if isinstance(error, RecursionError):
        return MisuseError(f"{what} cannot be sent: nested too deeply")
    place = what
    for _ in range(32):
        for step, child in _children(value):
            if repr(_try_pickle(child)) == repr(error):
                value, place = child, place + step
                break
        else:
            break
    verb = "sent" if isinstance(error, ShardError) else "pickled"
    return MisuseError(f"{place} ({format_class_name(type(value))}) cannot be {verb}: {error}")


def _refusal(value: Any, culprit: object, what: str) -> MisuseError:
    place = _find(value, culprit, what, 32) or what
    name = format_class_name(type(culprit))
    return MisuseError(f"{place} ({name}) would have to be pickled, and pickle is off here")


def _find(value: Any, culprit: object, place: str, depth: int) -> str | None:
    if value is culprit:
        return place
    if depth:
        for step, child in _children(value):
            found = _find(child, culprit, place + step, depth - 1)
            if found is not None:
                return found
    return None


def _children(value: Any) -> list[tuple[str, Any]]:
    if isinstance(value, dict):
        keys = [(f" key {key!r:.60}", key) for key in value]
        return [*((f"[{key!r:.60}]", item) for key, item in value.items()), *keys]
    if isinstance(value, list | tuple):
        return [(f"[{i}]", item) for i, item in enumerate(value)]
    if isinstance(value, set | frozenset):
        return [(f"{{{item!r:.60}}}", item) for item in value]
    return [(f".{name}", item) for name, item in getattr(value, "__dict__", {}).items()]


def format_class_name(kind: type) -> str:
    """As Python's tracebacks write it."""
    return f"{kind.__module__}.{kind.__qualname__}".removeprefix("builtins.")


# decoding


def decode(
    body: Buffer, buffers: Sequence[Buffer] = (), *, pickle: bool = True, may_import: bool = True
) -> Any:
    """Rebuild the value. It owns `buffers` from now on.

    Raises `WireError`, and nothing else: "pickle refused" when `pickle` is off and the value needs it,
    "cannot rebuild" when a pickle names what does not exist here or its code raises,
    "needs import" when `may_import` is off and the value is a pickle, or holds a tensor or array
    whose library is not imported yet. The same body can be decoded again after that.
    """
    hook = _Decoder(buffers, pickle, may_import).extension
    try:
        return msgpack.unpackb(body, ext_hook=hook, strict_map_key=False)
    except WireError:
        raise
    except (ValueError, TypeError, RecursionError, MemoryError, OverflowError) as error:
        raise WireError("malformed value", f"{type(error).__name__}: {error}"[:200]) from None


class _Decoder:
    def __init__(self, buffers: Sequence[Buffer], pickle: bool, may_import: bool) -> None:
        self._buffers = buffers
        self._pickle = pickle
        self._may_import = may_import
        self._made: list[Any] = []
        self._nested = 0

    def _unpack(self, data: Buffer) -> Any:
        if self._nested > _MAX_NESTED + 1:  # one for the fields of what lies in the innermost
            raise WireError("malformed value", "nested too deeply")
        self._nested += 1
        value = msgpack.unpackb(data, ext_hook=self.extension, strict_map_key=False)
        self._nested -= 1
        return value

    def extension(self, code: int, data: bytes) -> Any:
        if code == _AGAIN:
            return self._again(int.from_bytes(data, "little"))
        if code == _PICKLE:
            return self._unpickle(data)
        reader = _READERS.get(code)
        if reader is None:
            raise WireError("malformed value", f"no such extension: {code}")
        value = reader(self, data)
        if code not in _FROZEN.values():
            self._made.append(value)
        return value

    def _again(self, number: object) -> Any:
        if type(number) is not int or not 0 <= number < len(self._made):
            raise WireError("malformed value", f"a reference to nothing: {number!r:.60}")
        return self._made[number]

    def _fields(self, data: bytes, count: int) -> list[Any]:
        fields = self._unpack(data)
        if type(fields) is not list or len(fields) != count:
            raise WireError("malformed value", f"an extension of {count} fields was expected")
        return fields

    def _items(self, data: bytes) -> list[Any]:
        items = self._unpack(data)
        if type(items) is not list:
            raise WireError("malformed value", "a sequence was expected")
        return items

    def _buffer(self, place: object) -> Buffer:
        if type(place) is not int or not 0 <= place < len(self._buffers):
            raise WireError("malformed value", f"there is no buffer {place!r:.60}")
        return self._buffers[place]

    def _apart(self, data: bytes) -> bytes | bytearray:
        mutable, place = self._fields(data, 2)
        buffer = self._buffer(place)
        if mutable:
            return buffer if type(buffer) is bytearray else bytearray(buffer)
        return buffer if type(buffer) is bytes else bytes(buffer)

    def _memoryview(self, data: bytes) -> memoryview:
        format, shape, place = self._fields(data, 3)
        return memoryview(self._buffer(place)).cast("B").cast(format, shape)

    def _tensor(self, data: bytes) -> Any:
        which, description, place = self._fields(data, 3)
        if not self._may_import:
            library = "torch" if which == tensors.TENSOR else "numpy"
            if get_imported(library) is None:
                raise WireError("needs import", library)
        if type(place) is list:
            return tensors.restore(which, description, self._again(*place))
        raw = place if type(place) is bytes else self._buffer(place)
        return tensors.restore(which, description, raw)

    def _complex(self, data: bytes) -> complex:
        return complex(*self._fields(data, 2))

    def _unpickle(self, data: bytes) -> Any:
        if not self._pickle:
            raise WireError("pickle refused", "the value needs pickle, and pickle is off here")
        if not self._may_import:
            raise WireError("needs import", "a pickle may name any module")
        buffers = list(self._buffers)
        stream: Buffer = data or (buffers.pop() if buffers else b"")
        try:
            own = [tensors.writable(buffer) for buffer in buffers]
            return _Unpickler(io.BytesIO(stream), buffers=own).load()
        except RAISED as error:
            text = f"{type(error).__name__}: {error}"
            raise WireError("cannot rebuild", text[:500]) from error


class _Unpickler(pickling.Unpickler):
    """Does not import what is there: a module that calls others while it is imported, and waits, would wait for itself."""

    def find_class(self, module: str, name: str) -> Any:
        found = getattr(sys.modules.get(module), name, None)
        if found is not None:
            return found
        if module not in sys.modules:
            # Two threads that begin with different modules of one package can deadlock.
            importlib.import_module(module.partition(".")[0])
        return super().find_class(module, name)


_READERS: dict[int, Callable[[_Decoder, bytes], Any]] = {
    _TUPLE: lambda decoder, data: tuple(decoder._items(data)),
    _SET: lambda decoder, data: set(decoder._items(data)),
    _FROZENSET: lambda decoder, data: frozenset(decoder._items(data)),
    _BIG_INT: lambda _, data: int.from_bytes(data, "little", signed=True),
    _BYTEARRAY: lambda _, data: bytearray(data),
    _ODD_STR: lambda _, data: data.decode("utf-8", "surrogatepass"),
    _COMPLEX: _Decoder._complex,
    _APART: _Decoder._apart,
    _MEMORYVIEW: _Decoder._memoryview,
    _TENSOR: _Decoder._tensor,
}
