"""The process that writes a rank's part of a save, from shared memory. It imports no torch.

It inherits the memory, and talks in lines of JSON on its standard input, a socket. It gets the
request (`handing.py`), and says:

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

from runtime.checkpoint import manifests
from runtime.checkpoint.blobs import seal
from runtime.checkpoint.layout import part_name, parts_folder
from runtime.checkpoint.paths import role_folder, store_at
from runtime.checkpoint.store import Address, Store, put
from runtime.control.commits import Commits
from runtime.errors import CheckpointError
from runtime.machine import Call, Reply
from runtime.processes import descriptors

Ask = Callable[..., dict[str, Any]]


def main() -> None:
    link = _Link(socket.socket(fileno=0))
    logging.getLogger("runtime").addHandler(_Warnings(link))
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


def _save(request: Mapping[str, Any], memory_fd: int, link: _Link) -> dict[str, Any]:
    """Write one save and return its outcome. This closes `memory_fd`."""
    os.environ.clear()
    os.environ.update(request["env"])  # for boto3
    memory = memoryview(mmap.mmap(memory_fd, 0))
    os.close(memory_fd)
    ask = link.ask_agent if request["by_agent"] else by_itself(request["begin"])
    store = store_at(Address(*request["address"]))
    return Writing(request, memory, ask, store).run(link.say)


class _Link:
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


class _Warnings(logging.Handler):
    """Sends the log to the trainer."""

    def __init__(self, link: _Link) -> None:
        super().__init__()
        self._link = link

    def emit(self, record: logging.LogRecord) -> None:
        self._link.say(log=record.getMessage())


def by_itself(begin: Mapping[str, Any]) -> Ask:
    """For a save of one rank, which never has to wait."""
    machine = Commits()

    def ask(op: str, **values: Any) -> Any:
        answer = machine.handle({**begin, "op": op, **values}, Call("", 0), 0.0)[0]
        assert isinstance(answer, Reply)
        return answer.value

    ask("begin")
    return ask


class Writing:
    """One rank's way through a save (`control/commits.py`)."""

    def __init__(
        self, request: Mapping[str, Any], memory: memoryview, ask: Ask, store: Store
    ) -> None:
        self._request, self._memory, self._ask, self._store = request, memory, ask, store
        begin = request["begin"]
        self._rank, self._folder = begin["rank"], parts_folder(begin["step"], begin["token"])
        self._has_written = False

    def run(self, say: Callable[..., None]) -> dict[str, Any]:
        """Gives the outcome."""
        try:
            outcome = self._write(say)
        except (OSError, CheckpointError) as error:
            why = str((isinstance(error, OSError) and error.strerror) or error)
            if self._request["begin"]["world"] > 1:
                why = f"rank {self._rank} on {socket.gethostname()}: {why}"
            # After an OSError of the commit, the manifest may be there all the same.
            outcome = self._ask("failed", error=why, discard=not isinstance(error, OSError))
        if outcome.get("discard") and self._has_written:
            with suppress(OSError):  # the next save clears it away
                self._store.below(self._folder).remove_all()
        return outcome

    def _write(self, say: Callable[..., None]) -> dict[str, Any]:
        request = self._request
        self._store.create()
        self._store = store = role_folder(self._store, request["roles"], claim=True)
        if self._rank == 0:  # before anybody writes: what a crash has left may fill the disk
            manifests.steps(
                store
            )  # fails the save now if the store does not answer; tidying would not
            manifests.clear_away(store, self._is_over)
        views = {
            name: self._memory[at : at + size] for name, (at, size) in request["blobs"].items()
        }
        ids = {name: seal(view) for name, view in views.items()}
        self._ask(
            "offer",
            blobs={name: [ids[name], len(views[name])] for name in ids},
            metadata=request["metadata"],
        )
        if "error" in (answer := self._ask("share")):
            return answer
        by_id = {ids[name]: view for name, view in views.items()}
        share = [by_id[blob][start : start + length] for blob, start, length in answer["share"]]
        if share:
            self._has_written = True
            parts = store.below(self._folder)
            parts.create()
            put(parts, part_name(self._rank), share)
        say(durable=sum(map(len, share)))
        if (manifest := self._ask("written").get("manifest")) is None:
            return self._ask("outcome")
        manifest |= {"folder": self._folder, "metadata": json.loads(manifest["metadata"])}
        expired = manifests.commit(store, manifest, request["keep_last_n"])
        size = manifests.part_sizes(manifest).total()
        outcome = self._ask("committed", path=store.path, size=size, name=request["name"])
        return outcome | {"expired": expired}

    def _is_over(self, step: int) -> bool:
        """Whether nobody else is saving that step. False where the master cannot say."""
        others = self._ask("others").get("steps")
        return others is not None and step not in [*others, *self._request["under_way"]]
