"""Buckets are copied only where they must be. `test_plan.py` checks the values that arrive."""

import os
import signal
import threading
import time

import pytest
import torch

from runtime.base.tensors.geometry import Box
from runtime.weights import packing
from runtime.weights.packing import BucketBuffers
from runtime.weights.planning.lanes import PieceRun, PieceSeries
from runtime.weights.receive.destinations import ModelDestination
from runtime.weights.shards import locate_tensors
from tests.support.played_transfers import CPU, plan_for, play_transfer

COLUMNS = [PieceRun(PieceSeries(0, Box((0, 2), (4, 2)), b"", "float32", False), [0])]


def test_large_contiguous_pieces_of_the_right_dtype_travel_without_a_buffer(monkeypatch):
    monkeypatch.delattr(BucketBuffers, "reserve")
    sender, receiver = (
        locate_tensors({name: make(2**19) for name in "ab"}, writable=True)
        for make in (torch.ones, torch.zeros)
    )
    plan = plan_for([sender.layout], receiver.layout)
    play_transfer([sender], [plan], [ModelDestination(receiver)])
    assert all(view.all() for _, view in receiver.list_views())


def test_each_slot_keeps_one_buffer_also_past_inference_mode():
    tensors = locate_tensors({"w": torch.zeros(4, 4)}, writable=False)
    buffers = BucketBuffers(CPU)
    with torch.inference_mode():
        first = buffers.pack(tensors, COLUMNS, 0)
    assert buffers.pack(tensors, COLUMNS, 1).data_ptr() != first.data_ptr()
    assert buffers.pack(tensors, COLUMNS, 0).data_ptr() == first.data_ptr()


@pytest.fixture
def two_threads(monkeypatch):
    monkeypatch.setattr(packing, "_MIN_SHARED_COPY_BYTES", 16)
    monkeypatch.setattr(torch, "get_num_threads", lambda: 1)
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {0, 1})


@pytest.mark.parametrize("in_inference_mode", [False, True])
def test_two_threads_copy_all_values_and_pass_errors_on(two_threads, in_inference_mode):
    shapes = [(), (3,), (1, 9), (7, 5)]
    sources = [torch.rand(shape, requires_grad=True) for shape in shapes]
    with torch.inference_mode(in_inference_mode), torch.no_grad():
        targets = [torch.zeros(shape, dtype=torch.float64) for shape in shapes]
        packing.copy_all(zip(targets, sources, strict=True))
        with pytest.raises(RuntimeError, match="must match"):
            packing.copy_all([(torch.zeros(8), torch.zeros(9))])
    for target, source in zip(targets, sources, strict=True):
        assert torch.equal(target, source.double())
        assert not target.requires_grad


def test_ctrl_c_is_raised_only_when_the_second_thread_has_finished(two_threads, monkeypatch):
    copy_halves = packing._copy_halves
    first_half_copied = threading.Event()

    def copy_and_interrupt(pairs):
        if threading.current_thread() is threading.main_thread():
            copy_halves(pairs)
            first_half_copied.set()
            return
        first_half_copied.wait()
        time.sleep(0.02)  # The main thread begins to wait.
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)
        time.sleep(0.02)
        copy_halves(pairs)

    monkeypatch.setattr(packing, "_copy_halves", copy_and_interrupt)
    target = torch.zeros(8)
    handler_before = signal.signal(signal.SIGUSR1, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            packing.copy_all([(target, torch.ones(8))])
    finally:
        signal.signal(signal.SIGUSR1, handler_before)
    assert target.all()
