"""Look at the threads before an update of weights, and keep nothing of theirs."""

import gc
import threading
import weakref

import torch

from runtime.calls.handlers.gate import HandlerGate
from runtime.weights.receive.loop_pause import RequestPause


def test_a_tensor_of_another_thread_is_freed_without_the_garbage_collector():
    references = []
    barrier = threading.Barrier(2)

    def compute():
        tensor = torch.ones(1)
        references.append(weakref.ref(tensor))
        barrier.wait()
        barrier.wait()

    thread = threading.Thread(target=compute)
    thread.start()
    barrier.wait()
    gc.disable()
    try:
        RequestPause(HandlerGate(list), waiter=None).has_known_work()
        barrier.wait()
        thread.join()
        assert references[0]() is None
    finally:
        gc.enable()
