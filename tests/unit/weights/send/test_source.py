"""A source's peer loop does not free the model that it has served."""

import threading
import weakref

import torch

from runtime.weights.messages import Pin, Unpin
from runtime.weights.process_groups.side_group import describe_participant
from runtime.weights.send.source import SourceServer, ask_source
from runtime.weights.shards import locate_tensors
from tests.unit.control.threaded_job import WAIT_S, wait_until


def test_a_model_that_is_deleted_during_a_pin_is_freed_on_the_freeing_thread(job):
    source = job["near-0"]
    server = source.run(SourceServer, "policy", is_peer_replica=True)
    job.cleanups.callback(server.close)
    participant = source.run(describe_participant, torch.device("cpu"))

    def ask(request):
        answer = job["near-1"].run(ask_source, participant, "policy", request, is_peer_replica=True)
        return answer.result(WAIT_S)

    model = {"w": torch.ones(6)}
    threads = []
    weakref.finalize(
        model["w"].untyped_storage(), lambda: threads.append(threading.current_thread().name)
    )
    server.hold(locate_tensors(model, writable=True), copy=1)
    assert ask(Pin(1, 1, WAIT_S, b"")) is not None
    model.clear()
    assert not threads
    assert ask(Unpin(1))
    wait_until(lambda: threads)
    assert threads == ["runtime-free-0"]
