"""However a call ends, the callee frees its values without the garbage collector."""

import asyncio
import contextvars
import gc
import threading
import weakref

import pytest

from runtime.calls.group import RoleGroup
from runtime.calls.serving.stream_producer import StreamProducer
from runtime.errors import MisuseError
from tests.unit.calls.support import World, settle, until
from tests.unit.calls.workers import worker

held_by_handler = contextvars.ContextVar("held_by_handler")


@pytest.fixture
def _without_collector():
    gc.disable()
    yield
    gc.enable()


@pytest.mark.usefixtures("_without_collector")
@pytest.mark.parametrize("ending", ["break", "break before an error", "last item"])
@pytest.mark.parametrize("is_async", [False, True])
async def test_a_stream_is_freed(job: World, monkeypatch, is_async, ending):
    references = []
    initialize = StreamProducer.__init__

    def note_producer(producer):
        initialize(producer)
        references.append(weakref.ref(producer))

    def produce(value):
        references.append(weakref.ref(value))
        held_by_handler.set(value)
        yield from range(1000 if ending == "break" else 3)
        if ending == "break before an error":
            raise LookupError

    async def produce_async(value):
        for item in produce(value):
            yield item
            await asyncio.sleep(0)

    monkeypatch.setattr(StreamProducer, "__init__", note_producer)
    worker(job, 0).export("produce", produce_async if is_async else produce)
    stream = RoleGroup("w")[0].stream("produce", {1, 2})
    async for _ in stream:
        if ending != "last item":
            await settle()
            break
    await stream.aclose()
    await settle()
    # Make another call, since a worker remembers its last one for hang reports.
    worker(job, 0).export("next_call", lambda: None)
    await RoleGroup("w")[0].call("next_call")
    await until(lambda: [reference() for reference in references] == [None, None])


@pytest.mark.usefixtures("_without_collector")
@pytest.mark.parametrize("is_async", [False, True])
async def test_a_call_whose_result_cannot_be_sent_frees_its_arguments(job: World, is_async):
    references = []

    def answer(value):
        references.append(weakref.ref(value))
        return [value, threading.Lock()]

    async def answer_async(value):
        return answer(value)

    worker(job, 0).export("answer", answer_async if is_async else answer)
    with pytest.raises(MisuseError, match="cannot be pickled"):
        await RoleGroup("w")[0].call("answer", {1, 2})
    await until(lambda: references[0]() is None)
