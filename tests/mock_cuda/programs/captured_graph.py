"""Capture graphs with torch's real code, while another thread copies a tensor to the host."""

import ctypes
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

THREAD_LOCAL = 1


def capture_beside_copy(capture_error_mode):
    """Return the future of the copy."""
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph, capture_error_mode=capture_error_mode):
        values * 2
        copied = other_thread.submit(values.tolist)
        copied.exception()
    graph.replay()
    return copied


def exchange_mode_of_other_thread():
    other_thread.submit(driver.cuThreadExchangeStreamCaptureMode, ctypes.byref(mode)).result()


driver = ctypes.CDLL("libcuda.so.1")
mode = ctypes.c_int(THREAD_LOCAL)
other_thread = ThreadPoolExecutor(1)
values = torch.arange(3).cuda()

assert capture_beside_copy("thread_local").result() == [0, 1, 2]

exchange_mode_of_other_thread()
assert capture_beside_copy("global").result() == [0, 1, 2]

exchange_mode_of_other_thread()
with pytest.raises(torch.AcceleratorError, match="previous error during capture"):
    capture_beside_copy("global")
