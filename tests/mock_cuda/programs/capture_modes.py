"""Check which calls a capture forbids in which modes, through the mock's C interface."""

import ctypes
import itertools
from concurrent.futures import ThreadPoolExecutor
from ctypes import byref, c_int, c_size_t, c_void_p
from functools import partial

GLOBAL, THREAD_LOCAL, RELAXED = MODES = range(3)
# Each pair has the error of the call, and that of the capture's end.
ALLOWED = (0, 0)
FORBIDDEN = (900, 901)
SIZE = c_size_t(4096)

cuda = ctypes.CDLL(None)


def create(function, *args):
    handle = c_void_p()
    assert function(byref(handle), *args) == 0
    return handle


def prepare_unsafe_calls():
    stream = create(cuda.cudaStreamCreate)
    event = create(cuda.cudaEventCreateWithFlags, 0)
    pinned = create(cuda.cudaHostAlloc, SIZE, 0)
    cuda.cudaHostUnregister(pageable)  # An earlier round may have pinned the buffer.
    return [
        partial(cuda.cudaStreamQuery, stream),
        partial(cuda.cudaStreamSynchronize, stream),
        partial(cuda.cudaEventQuery, event),
        partial(cuda.cudaEventSynchronize, event),
        partial(cuda.cudaMalloc, byref(c_void_p()), SIZE),
        partial(cuda.cudaFree, create(cuda.cudaMalloc, SIZE)),
        partial(cuda.cudaHostAlloc, byref(c_void_p()), SIZE, 0),
        partial(cuda.cudaFreeHost, create(cuda.cudaHostAlloc, SIZE, 0)),
        partial(cuda.cudaHostRegister, pageable, SIZE, 0),
        partial(cuda.cudaHostUnregister, pinned),
    ]


def call_in_mode(call, thread_mode):
    mode = c_int(thread_mode)
    cuda.cuThreadExchangeStreamCaptureMode(byref(mode))
    error = call()
    cuda.cudaThreadExchangeStreamCaptureMode(byref(mode))
    assert mode.value == thread_mode
    return error


def capture_beside(call, capture_mode, thread_mode, *, on_other_thread=True):
    """Make a call during a capture. Return the error of the call, and that of the capture."""
    cuda.cudaStreamBeginCapture(captured_stream, capture_mode)
    cuda.cudaEventRecord(captured_event, captured_stream)
    if on_other_thread:
        error = other_thread.submit(call_in_mode, call, thread_mode).result()
    else:
        error = call_in_mode(call, thread_mode)
    return error, cuda.cudaStreamEndCapture(captured_stream, byref(c_void_p()))


pageable = ctypes.create_string_buffer(SIZE.value)
other_thread = ThreadPoolExecutor(1)
captured_stream = create(cuda.cudaStreamCreate)
captured_event = create(cuda.cudaEventCreateWithFlags, 0)
conflicting_calls = [
    partial(cuda.cudaDeviceSynchronize),
    partial(cuda.cudaStreamQuery, captured_stream),
    partial(cuda.cudaStreamSynchronize, captured_stream),
    partial(cuda.cudaEventQuery, captured_event),
    partial(cuda.cudaEventSynchronize, captured_event),
]
safe_calls = [
    partial(cuda.cudaMemGetInfo, byref(c_size_t()), byref(c_size_t())),
    partial(cuda.cudaEventRecord, create(cuda.cudaEventCreateWithFlags, 0), None),
]

for modes in itertools.product(MODES, MODES):
    expected = FORBIDDEN if modes == (GLOBAL, GLOBAL) else ALLOWED
    for call in prepare_unsafe_calls():
        assert capture_beside(call, *modes) == expected, (call.func.__name__, modes)

    expected = ALLOWED if RELAXED in modes else FORBIDDEN
    for call in prepare_unsafe_calls():
        errors = capture_beside(call, *modes, on_other_thread=False)
        assert errors == expected, (call.func.__name__, modes)

    for call in conflicting_calls:
        assert capture_beside(call, *modes) == FORBIDDEN, (call.func.__name__, modes)
    for call in safe_calls:
        assert capture_beside(call, *modes) == ALLOWED, (call.func.__name__, modes)
