"""What `@rpc(kill_after=)` refuses, and the notes that a limited handler leaves for its agent."""

import asyncio
import threading

import cloudpickle
import pytest

from runtime.calls.handlers import time_limit
from runtime.calls.handlers.method_table import MethodTable
from runtime.calls.method import get_rpc_options, rpc
from runtime.errors import MisuseError
from runtime.processes.jobdir import remove_worker_files
from runtime.processes.limited_calls import read_notes
from runtime.worker.hosted_object import HostedObject


@pytest.fixture
def address(tmp_path):
    address = f"ipc://{tmp_path}/0"
    time_limit.set_worker_address(address)
    yield address
    time_limit.set_worker_address(None)


class Tool:
    @rpc(kill_after=3)
    def step(self, action):
        return action()


def test_a_call_is_noted_only_while_it_runs(address, tmp_path):
    step = MethodTable("tool-0").add("step", Tool().step).function

    [note] = step(lambda: read_notes(address))
    assert (note.method, note.limit_s, note.thread_id) == ("step", 3, threading.get_native_id())
    assert read_notes(address) == []
    with pytest.raises(ZeroDivisionError):
        step(lambda: 1 / 0)
    assert read_notes(address) == []

    remove_worker_files(address)
    assert list(tmp_path.iterdir()) == []


def test_a_forked_child_that_leaves_the_handler_keeps_the_note(address, monkeypatch):
    step = MethodTable("tool-0").add("step", Tool().step).function
    step(lambda: monkeypatch.setattr(threading, "get_native_id", lambda: 1))
    assert len(read_notes(address)) == 1


def test_a_direct_call_has_no_limit(address):
    tool = Tool()
    MethodTable("tool-0").add("step", tool.step)
    assert tool.step(lambda: read_notes(address)) == []


def test_a_limited_method_may_be_exported_twice():
    table = MethodTable("tool-0")
    tool = Tool()
    assert table.add("step", tool.step) is table.add("step", tool.step)


def test_a_hosted_method_is_limited_once_and_before_its_export(address):
    handler = HostedObject(Tool()).make_handler("step")
    assert len(handler(lambda: read_notes(address))) == 1
    assert MethodTable("group-0").add("step", handler).function is handler


def test_a_function_that_is_sent_by_value_keeps_its_limit():
    function = rpc("step", kill_after=0.5)(lambda: None)
    assert get_rpc_options(cloudpickle.loads(cloudpickle.dumps(function))).kill_after == 0.5


def test_a_process_that_no_agent_watches_refuses_the_call():
    step = MethodTable("driver-0").add("step", Tool().step).function
    with pytest.raises(MisuseError, match=r"step\(\) has a kill_after, but this program is no"):
        step(print)


@pytest.mark.parametrize("value", [0, -1, "3", True, float("nan")])
def test_a_bad_limit_is_refused(value):
    with pytest.raises(MisuseError, match=r"kill_after=.*: must be a positive number of seconds"):
        rpc(kill_after=value)


def test_only_a_plain_handler_on_a_thread_can_be_limited():
    async def coroutine(): ...

    def generator():
        yield

    async def async_generator():
        yield

    with pytest.raises(MisuseError, match=r"`async def coroutine`.*asyncio.timeout"):
        rpc(kill_after=1)(coroutine)
    for function in (generator, async_generator, staticmethod(generator)):
        with pytest.raises(MisuseError, match="on the generator"):
            rpc(kill_after=1)(function)
    with pytest.raises(MisuseError, match="leave out thread=False"):
        rpc(kill_after=1, thread=False)


def test_an_async_method_cannot_inherit_a_limit():
    class AsyncTool(Tool):
        async def step(self, action):
            await asyncio.sleep(0)

    with pytest.raises(MisuseError, match="`async def step`"):
        MethodTable("tool-0").add("step", AsyncTool().step, options=get_rpc_options(Tool.step))
