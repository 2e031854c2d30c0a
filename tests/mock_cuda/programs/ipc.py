"""Share device memory with a child process by CUDA IPC, through the mock's C interface."""

import ctypes
import os

SIZE = 4096


class Handle(ctypes.Structure):
    _fields_ = [("reserved", ctypes.c_ubyte * 64)]


def write_through(handle):
    address = ctypes.c_void_p()
    cuda.cudaSetDevice(1)
    assert cuda.cudaIpcOpenMemHandle(ctypes.byref(address), handle, 0) != 0
    cuda.cudaSetDevice(0)
    assert cuda.cudaIpcOpenMemHandle(ctypes.byref(address), handle, 0) == 0
    assert ctypes.string_at(address, SIZE) == b"a" * SIZE
    ctypes.memset(address, ord("b"), SIZE)


cuda = ctypes.CDLL(None)
memory = ctypes.c_void_p()
cuda.cudaMalloc(ctypes.byref(memory), ctypes.c_size_t(SIZE))
ctypes.memset(memory, ord("a"), SIZE)
first = Handle()
second = Handle()
cuda.cudaIpcGetMemHandle(ctypes.byref(first), memory)
cuda.cudaIpcGetMemHandle(ctypes.byref(second), memory)
assert bytes(first) == bytes(second)

if os.fork() == 0:
    write_through(first)
else:
    os.wait()
    assert ctypes.string_at(memory, SIZE) == b"b" * SIZE
