"""A link outlasts the exit handlers of its process, as that of a worker does."""

import subprocess
import sys

from tests.support.job import ROOT

PROGRAM = """
import asyncio
import atexit

from runtime.transport.base import Record, TrafficClass
from runtime.transport.settings import SocketSettings
from runtime.transport.zmq_transport import ZmqTransport, generate_keys

SIZE = 48 << 20


class Receiver(asyncio.Queue):
    def on_record(self, link, record):
        self.put_nowait(record)

    def on_link_lost(self, link, reason):
        pass


async def main():
    settings = SocketSettings(security=generate_keys(), split_bytes=2 * SIZE)
    sender, listener = (ZmqTransport(peer, "tcp://127.0.0.1:0", settings) for peer in "ab")
    received = Receiver()
    await sender.start(Receiver())
    await listener.start(received)
    link = sender.connect("b", listener.address, TrafficClass.CONTROL)
    link.send(Record(b"hello"))
    await received.get()

    link.send(Record(b"large", [b"x" * SIZE]))
    assert link.trackers, "ZeroMQ has the only reference to the buffer"
    atexit._run_exitfuncs()
    record = await received.get()
    assert bytes(record.buffers[0]) == b"x" * SIZE
    await asyncio.gather(sender.close(), listener.close())


asyncio.run(main())
"""


def test_exit_handlers_do_not_free_what_zeromq_is_sending():
    command = [sys.executable, "-c", PROGRAM]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stderr) == (0, "")
