"""Send a trainer's requests to its host's agent, and hand the copy of a state to a writer.

In a job the agent starts the writer (`agent/checkpoints/saves.py`), and elsewhere the trainer does.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

from runtime.agent.checkpoints.save_messages import (
    SaveEnded,
    SaveOrder,
    SaveReport,
    TrainerRequest,
    pack_line,
    unpack_line,
)
from runtime.checkpoint.identity import SaverIdentity
from runtime.checkpoint.save.memory import StagingMemory
from runtime.errors import WireError
from runtime.processes import descriptors
from runtime.processes.writers import start_writer

AGENT_DID_NOT_ACCEPT = "the host's agent has died, or has too many open files: raise `ulimit -n`"
"""The explanation for a connection that the agent has reset without reading it."""

_SEND_TIMEOUT_S = 60.0
"""How long to wait while this user has too many descriptors on their way to other processes."""


@contextmanager
def send_request(agent_socket: str, request: TrainerRequest) -> Iterator[socket.socket]:
    """Send a request to an agent, and yield the connection for its answer. Raise `OSError`."""
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(None)
        connection.connect(agent_socket)
        connection.sendall(descriptors.NO_DESCRIPTOR + pack_line(request))
        yield connection


def ask_agent(saver: SaverIdentity, request: TrainerRequest, answer_type: object) -> Any:
    """Send a request to this host's agent, and return the answer. Raise `OSError`, `WireError`."""
    with (
        send_request(saver.agent_socket, request) as connection,
        connection.makefile("rb") as lines,
    ):
        return unpack_line(lines.readline(), answer_type)


def hand_over_to_writer(
    order: SaveOrder, saver: SaverIdentity, memory: StagingMemory, resources: ExitStack
) -> Callable[[], SaveReport]:
    """Send the memory and the order to the agent, or to a new writer. Raise `OSError`.

    Return the function that receives the next report. `resources` gets what has to be closed.
    """
    # Both branches call `settimeout(None)`, to override a default socket timeout that the program
    # may have set.
    if order.has_agent:
        connection = resources.enter_context(socket.socket(socket.AF_UNIX))
        connection.settimeout(None)
        connection.connect(saver.agent_socket)
        descriptors.send(connection, memory.fd, _SEND_TIMEOUT_S)
    else:
        pid, connection = start_writer(memory.fd, order.begin.path, os.getpid())
        resources.callback(_reap_writer, pid)
        resources.enter_context(connection)
        connection.settimeout(None)
    connection.sendall(pack_line(order))
    lines = resources.enter_context(connection.makefile("rb"))

    def receive() -> SaveReport:
        try:
            report: SaveReport = unpack_line(lines.readline(), SaveReport)
            return report
        except ConnectionResetError:
            if order.has_agent:
                return SaveEnded(AGENT_DID_NOT_ACCEPT)
        except (OSError, WireError):
            pass
        return SaveEnded(
            "the host's agent has died" if order.has_agent else "the writer process has died"
        )

    # Wait until the agent has accepted the save. Only from then on does the save survive the death
    # of the trainer.
    if order.has_agent:
        answer = receive()
        if isinstance(answer, SaveEnded):
            raise OSError(answer.error)
    return receive


def _reap_writer(pid: int) -> None:
    with suppress(ChildProcessError):
        os.waitpid(pid, 0)
