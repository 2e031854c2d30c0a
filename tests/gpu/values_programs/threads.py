"""Check that user code is on the rank's GPU on the threads that it reaches only indirectly."""

import queue
import threading

import torch

import runtime

GPU = torch.cuda.device_count() - 1
torch.cuda.set_device(GPU)
found = queue.SimpleQueue()
may_answer = threading.Event()


def where():
    return torch.zeros(1, device="cuda").device.index


@runtime.rpc
def answer():
    may_answer.wait()


@runtime.rpc(concurrency=64)
def give_items():
    try:
        while True:
            yield where()
    finally:
        found.put(where())


class Service:
    async def open(self):
        found.put(where())

    def process(self):
        return where()

    async def awaited(self):
        return where()


class Operator:
    def execute(self, _item):
        future = self.ctx.call_service_async("service", timeout=None)
        future.add_done_callback(lambda _: found.put(where()))
        awaited = self.ctx.call_service("service", method="awaited", timeout=None)
        return [future.result(), awaited]


def check_callbacks(me):
    # No async handler has run, which would have moved the loop's thread.
    future = me.call("answer").then(lambda _: where())
    may_answer.set()
    assert future.result() == GPU


def check_generators(me):
    items = me.stream("give_items")
    assert {next(items) for _ in range(20)} == {GPU}
    items.close()
    assert found.get() == GPU


def check_services():
    env = runtime.LocalEnvironment("services")
    env.register_service("service", Service)
    results = env.from_collection([1]).map(Operator).collect()
    env.submit()
    assert list(results) == [[GPU, GPU]]
    assert [found.get(), found.get()] == [GPU, GPU]


me = runtime.RoleGroup("threads")[0]
check_callbacks(me)
check_generators(me)
check_services()
print("passed")
