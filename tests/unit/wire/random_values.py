"""Make seeded values of all kinds, and describe them so that two copies can be compared."""

import collections
import dataclasses
import enum
import math
import random

import numpy as np
import torch

TENSOR_DTYPES = [
    getattr(torch, name)
    for name in (
        *("bool", "uint8", "int8", "int16", "int32", "int64", "uint32", "float8_e4m3fn"),
        *("float16", "bfloat16", "float32", "float64", "complex64", "complex128"),
    )
]
ARRAY_DTYPES = [
    *("?", "u1", "<i2", ">i2", ">f4", "<f2", "<f8", "<c16", "S3", "<M8[ns]", "<m8[25s]", "V5"),
    [("a", "<i2"), ("b", ">f8", (2,))],
    np.dtype([("a", "u1"), ("b", "<f8")], align=True),
    np.dtype("f4", metadata={"key": 1}),
]
THRESHOLDS = [0, 2048, 4096, 64 * 1024, 128 * 1024, 256 * 1024]
"""The sizes in bytes at which a value begins to travel in another way."""


@dataclasses.dataclass
class Box:
    value: object


class Color(enum.IntEnum):
    RED = 1


Pair = collections.namedtuple("Pair", "first second")


class ValueMaker:
    """Draws one value, whose parts may occur twice and whose tensors may share memory."""

    def __init__(self, seed):
        self._random = random.Random(seed)
        self._is_plain = self._random.random() < 0.6
        self._tensors = []
        self._parts = []

    def make_value(self, depth=0):
        chance = self._random.random()
        if self._parts and chance < 0.06:
            return self._random.choice(self._parts)
        if depth < 3 and chance < (0.3 if depth else 0.85):
            value = self._make_container(depth)
        else:
            makers = [self._make_tensor, self._make_array, self._make_scalar, self._make_bytearray]
            (make,) = self._random.choices(makers, [5, 3, 3, 1])
            value = make()
        self._parts.append(value)
        return value

    def _make_container(self, depth):
        items = [self.make_value(depth + 1) for _ in range(self._random.randrange(6))]
        by_key = {self._make_scalar(): item for item in items}
        numbers = [self._random.random() for _ in range(self._random.choice([46, 47, 48, 7281]))]
        containers = [items, tuple(items), by_key, numbers]
        if not self._is_plain:
            containers += [Box(items), collections.OrderedDict(by_key), Pair(items, Color.RED)]
        return self._random.choice(containers)

    def _draw_size(self):
        if self._random.random() < 0.5:
            return self._random.randrange(200)
        offset = self._random.choice([-17, -16, -8, -1, 0, 1, 8, 16])
        return max(0, self._random.choice(THRESHOLDS) + offset)

    def _draw_shape(self, count):
        rows = self._random.choice([1, 2, 3, 4])
        return (rows, count // rows) if rows > 1 and count % rows == 0 else (count,)

    def _make_bytearray(self):
        return bytearray(self._random.randbytes(self._draw_size()))

    def _make_scalar(self):
        extremes = [None, True, -1, 2**63, 2**64, -(2**63) - 1, -0.0, math.inf, 0.5j, (1, "t")]
        text = self._random.choice(["", "\ud800", "😀", "\0"]) + "x" * self._draw_size()
        return self._random.choice([*extremes, text, text, bytes(self._make_bytearray())])

    def _make_dense_tensor(self):
        dtype = self._random.choice(TENSOR_DTYPES)
        count = self._draw_size() // dtype.itemsize
        tensor = torch.zeros(self._draw_shape(count), dtype=dtype)
        generator = torch.Generator().manual_seed(self._random.getrandbits(32))
        if count:
            tensor.view(torch.uint8).random_(2 if dtype is torch.bool else 256, generator=generator)
        self._tensors.append(tensor)
        return tensor

    def _make_tensor(self):
        is_tied = self._tensors and self._random.random() < 0.25
        tensor = self._random.choice(self._tensors) if is_tied else self._make_dense_tensor()
        views = [
            lambda: tensor.transpose(0, -1),
            lambda: tensor[..., ::2],
            lambda: tensor[1:],
            lambda: tensor.expand(3, *tensor.shape),
            lambda: tensor.conj(),
            lambda: tensor.detach(),
        ]
        for _ in range(self._random.randrange(3)):
            tensor = self._random.choice(views)()

        kind = self._random.randrange(12)
        if kind == 0 and tensor.dtype is torch.float32:
            return tensor.detach().requires_grad_()
        if kind == 1 and tensor.dtype is torch.bfloat16:
            return torch.nn.Parameter(tensor)
        if kind == 2:
            tensor = tensor.detach()
            tensor.label = self._random.random()
        if kind == 3 and tensor.dtype is torch.int32:
            return tensor.to_sparse()
        return tensor

    def _make_array(self):
        dtype = np.dtype(self._random.choice(ARRAY_DTYPES))
        count = self._draw_size() // dtype.itemsize
        data = np.frombuffer(bytearray(self._random.randbytes(count * dtype.itemsize)), np.uint8)
        if dtype.kind == "b":
            data &= 1
        array = data.view(dtype) if count else np.empty(0, dtype)
        array = array.reshape(self._draw_shape(count))
        objects = np.array([1, "x", None], object)
        return self._random.choice([array, array, array.T, array[::-1], array[..., ::2], objects])


def make_value(seed):
    return ValueMaker(seed).make_value()


def list_leaves(value):
    """Return the parts of a value that are no containers."""
    if isinstance(value, dict):
        value = list(value.values())
    elif isinstance(value, Box):
        value = value.value
    if not isinstance(value, list | tuple):
        return [value]
    return [leaf for part in value for leaf in list_leaves(part)]


def describe(value, seen=None):
    """Return plain data that is equal for equal values in which the same parts are one object."""
    seen = {} if seen is None else seen
    kind = type(value).__name__
    if isinstance(value, list | dict | bytearray | torch.Tensor | np.ndarray | Box):
        if id(value) in seen:
            return "the same as part", list(seen).index(id(value))
        seen[id(value)] = value
    if isinstance(value, torch.Tensor):
        facts = (value.layout, value.dtype, value.shape, value.requires_grad, vars(value))
        return kind, facts, _read_tensor(value)
    if isinstance(value, np.ndarray):
        return kind, value.shape, value.dtype.metadata, _read_array(value)
    if isinstance(value, dict):
        return kind, [(repr(key), describe(item, seen)) for key, item in value.items()]
    if isinstance(value, list | tuple):
        return kind, [describe(item, seen) for item in value]
    if isinstance(value, Box):
        return kind, describe(value.value, seen)
    return kind, repr(value) if isinstance(value, float | complex) else value


def _read_tensor(tensor):
    dense = tensor.detach().to_dense() if tensor.is_sparse else tensor.detach()
    copy = torch.empty(dense.numel(), dtype=dense.dtype)
    copy.view(dense.shape).copy_(dense)
    return copy.view(torch.uint8).numpy().tobytes() if copy.numel() else b""


def _read_array(array):
    if array.dtype.hasobject:
        return array.tolist()
    if array.dtype.names:
        return [(name, _read_array(array[name])) for name in array.dtype.names]
    if not array.dtype.isnative:  # numpy's own pickle may swap the bytes.
        array = array.byteswap().view(array.dtype.newbyteorder("="))
    return array.dtype.str, array.tobytes()
