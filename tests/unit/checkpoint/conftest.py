"""Let `CheckpointManager.save` work without starting a process."""

import os
import socket
from contextlib import closing
from types import SimpleNamespace

import pytest

from runtime.base.concurrency.threads import run_on_thread
from runtime.checkpoint import writer
from runtime.checkpoint.save import handover


@pytest.fixture
def writer_on_thread(monkeypatch):
    """Run the writer of each save on a thread."""

    def write(connection, memory_fd):
        parent = writer._ParentConnection(connection)
        with connection, closing(parent._lines):
            order = parent.receive(writer.SaveOrder)
            parent.send(writer._write_save(order, memory_fd, parent))

    def start_writer(memory_fd, path, trainer):
        own_end, writers_end = socket.socketpair()
        return run_on_thread("writer", write, writers_end, os.dup(memory_fd)), own_end

    monkeypatch.setattr(handover, "start_writer", start_writer)
    monkeypatch.setattr(handover, "_reap_writer", lambda ended: ended.result())
    # A writer replaces its environment variables, which here would be those of the test.
    monkeypatch.setattr(writer, "os", SimpleNamespace(environ={}, fstat=os.fstat))
