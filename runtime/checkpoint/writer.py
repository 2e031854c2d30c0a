"""The process that writes a rank's part of a save, from shared memory. It imports no torch.

It inherits the memory, and talks in lines of JSON on its standard input, a socket. It gets the
request (`staging.py`), and says:

    {"ask": message}    for the machine "commits"; the agent answers. Outside of a job it has a
                        machine of its own
    {"log": text}       a warning
    {"durable": bytes}  its part is written
    {"error": text, "stays": bool}  the end; "" when the step counts

A writer that stays gets the descriptor of the next save's memory, and then the next request.
"""

from __future__ import annotations

import gc
import json
import logging
import mmap
import os
import socket
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

from runtime.base.messages import encode
from runtime.checkpoint import manifests
from runtime.checkpoint.blobs import seal
from runtime.checkpoint.layout import name_part, name_parts_folder
from runtime.checkpoint.role_folders import open_role_folder
from runtime.control.commits.state_machine import Commits
from runtime.control.state_machine import CallId, Reply, decode_request
from runtime.errors import CheckpointError
from runtime.processes import descriptors
from runtime.storage.paths import open_store
from runtime.storage.store import Store, StoreAddress, put

Ask = Callable[..., dict[str, Any]]


def main() -> None:
    link = _ParentConnection(socket.socket(fileno=0))
    logging.getLogger("runtime").addHandler(_LogForwarder(link))
    memory: int | None = int(sys.argv[1])
    while memory is not None and (request := link.hear()) is not None:
        outcome = _save(request, memory, link)
        # Starting Python and importing boto3 take longer than a small save. Only an agent can end
        # a writer whose trainer has died. After a failure, a new process may help.
        stays = request["by_agent"] and not outcome["error"]
        if stays:
            gc.collect()  # No cycle may keep the trainer's memory mapped.
        link.say(**outcome, stays=stays)
        memory = link.receive_memory() if stays else None
    os._exit(0)


def _save(request: Mapping[str, Any], memory_fd: int, link: _ParentConnection) -> dict[str, Any]:
    """Write one save and return its outcome. This closes `memory_fd`."""
    os.environ.clear()
    os.environ.update(request["env"])  # for boto3
    memory = memoryview(mmap.mmap(memory_fd, 0))
    os.close(memory_fd)
    ask = link.ask_agent if request["by_agent"] else by_itself(request["begin"])
    store = open_store(StoreAddress(*request["address"]))
    return PartWriter(request, memory, ask, store).run(link.say)


class _ParentConnection:
    """The link to the agent, or to the trainer outside of a job. Either may die at any time."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection = connection
        self._lines = connection.makefile("rb")

    def say(self, **message: Any) -> None:
        with suppress(OSError):
            self._connection.sendall(json.dumps(message).encode() + b"\n")

    def hear(self) -> dict[str, Any] | None:
        """Return the next message, or None if no whole one will come."""
        with suppress(OSError, ValueError):
            return dict(json.loads(self._lines.readline()))
        return None

    def receive_memory(self) -> int | None:
        """Wait for the next save's memory. Return None if there will be no other save."""
        with suppress(OSError):
            return descriptors.receive(self._connection)
        return None

    def ask_agent(self, op: str, **values: Any) -> dict[str, Any]:
        self.say(ask={"op": op, **values})
        answer = self.hear()
        if answer is None:
            return {"error": "its agent has ended", "discard": op in ("offer", "share")}
        return answer


class _LogForwarder(logging.Handler):
    """Sends the log to the trainer."""

    def __init__(self, link: _ParentConnection) -> None:
        super().__init__()
        self._link = link

    def emit(self, record: logging.LogRecord) -> None:
        self._link.say(log=record.getMessage())


def by_itself(begin: Mapping[str, Any]) -> Ask:
    """Begin a save of one rank, with a machine of its own. Such a save never has to wait."""
    machine = Commits()

    def ask(op: str, **values: Any) -> Any:
        request = decode_request(machine, {**begin, "op": op, **values})
        answer = machine.handle(request, CallId("", 0), 0.0)[0]
        assert isinstance(answer, Reply)
        return encode(answer.value)

    ask("begin")
    return ask


class PartWriter:
    """One rank's way through a save (`control/commits/state_machine.py`)."""

    def __init__(
        self, request: Mapping[str, Any], memory: memoryview, ask: Ask, store: Store
    ) -> None:
        self._request = request
        self._memory = memory
        self._ask = ask
        self._store = store
        begin = request["begin"]
        self._rank = begin["rank"]
        self._folder = name_parts_folder(begin["step"], begin["token"])
        self._has_written = False

    def run(self, say: Callable[..., None]) -> dict[str, Any]:
        """Write this rank's part, and return the outcome of the whole save."""
        try:
            outcome = self._write(say)
        except OSError as error:
            # After an OSError of the commit, the manifest may be there all the same.
            outcome = self._fail(error.strerror or str(error), discard=False)
        except CheckpointError as error:
            outcome = self._fail(str(error), discard=True)
        if outcome.get("discard") and self._has_written:
            with suppress(OSError):  # the next save clears it away
                self._store.open_subfolder(self._folder).remove_all()
        return outcome

    def _fail(self, why: str, *, discard: bool) -> dict[str, Any]:
        """End the save for all ranks. `discard` says that no manifest can name its parts."""
        if self._request["begin"]["world"] > 1:
            why = f"rank {self._rank} on {socket.gethostname()}: {why}"
        return self._ask("failed", error=why, discard=discard)

    def _write(self, say: Callable[..., None]) -> dict[str, Any]:
        self._prepare_store()
        blobs = self._offer_blobs()
        answer = self._ask("share")
        if "error" in answer:
            return answer

        share = [blobs[blob][start : start + length] for blob, start, length in answer["share"]]
        if share:
            self._has_written = True
            parts = self._store.open_subfolder(self._folder)
            parts.create()
            put(parts, name_part(self._rank), share)
        say(durable=sum(map(len, share)))

        # Only the last rank to finish gets the manifest.
        manifest = self._ask("written").get("manifest")
        if manifest is None:
            return self._ask("outcome")
        return self._commit(manifest)

    def _prepare_store(self) -> None:
        """Go to the role's folder, and clear away what a crash has left: it may fill the disk."""
        self._store.create()
        self._store = open_role_folder(self._store, self._request["roles"], claim=True)
        if self._rank == 0:
            # A store that does not answer is to fail the save now. Clearing away would only warn.
            manifests.list_steps(self._store)
            manifests.remove_orphaned_parts(self._store, self._is_over)

    def _offer_blobs(self) -> dict[str, memoryview]:
        """Hash this rank's blobs and tell the machine of them. Return their bytes by id."""
        by_id = {}
        offer = {}
        for name, (at, size) in self._request["blobs"].items():
            stored = self._memory[at : at + size]
            blob = seal(stored)
            by_id[blob] = stored
            offer[name] = [blob, size]
        self._ask("offer", blobs=offer, metadata=self._request["metadata"])
        return by_id

    def _commit(self, manifest: dict[str, Any]) -> dict[str, Any]:
        manifest |= {"folder": self._folder, "metadata": json.loads(manifest["metadata"])}
        expired = manifests.commit(self._store, manifest, self._request["keep_last_n"])
        size = manifests.compute_part_sizes(manifest).total()
        name = self._request["name"]
        outcome = self._ask("committed", path=self._store.path, size=size, name=name)
        return outcome | {"expired": expired}

    def _is_over(self, step: int) -> bool:
        """Tell whether nobody else is saving that step. False where the master cannot say."""
        others = self._ask("others").get("steps")
        return others is not None and step not in [*others, *self._request["under_way"]]
