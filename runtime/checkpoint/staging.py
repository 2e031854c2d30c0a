"""The trainer's side of saving a state: one copy into shared memory, which is handed to a writer (`writer.py`).

In a job the agent starts the writer (`agent/saves.py`); elsewhere the trainer does. The memory is used again for the next
save, since new pages cost several times as much as the copy.
"""

from __future__ import annotations

import json
import logging
import os
import secrets
import select
import socket
import threading
import time
import weakref
from collections.abc import Callable, Generator, Iterator, Mapping
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager, suppress
from typing import TYPE_CHECKING, Any, NamedTuple

from runtime import config
from runtime.base import limits
from runtime.base.aio import signal_first_done
from runtime.base.futures import SafeFuture, wait_for_any
from runtime.calls import context
from runtime.checkpoint import background_saves
from runtime.checkpoint.memory import StagingMemory
from runtime.control.commits.state_machine import EVERY_RANK_ADVICE
from runtime.errors import CheckpointError, MisuseError, Timeout
from runtime.processes import descriptors
from runtime.processes.jobdir import locate_saves_socket
from runtime.processes.writers import has_orphaned_writer, start_writer

if TYPE_CHECKING:
    from runtime.checkpoint.snapshot import Snapshot

log = logging.getLogger(__name__)

_SLACK = 1 << 20
"""Spare bytes, so that a state which grows a little does not need new memory."""
_SAY_EVERY_S = 30.0
_SETTLE_S = 1800.0
_SEND_PATIENCE_S = 60.0
_NOT_ACCEPTED = "its agent has died, or has too many open files: raise `ulimit -n`"


class Stage:
    """A point that a save reaches. `await` it, or call `result`; an error that is raised here is not raised by `wait`."""

    def __init__(self, reached: SafeFuture[None], save: SafeFuture[None]) -> None:
        self._reached, self._save = reached, save

    def done(self) -> bool:
        return self._reached.done() or self._save.done()

    def result(self, timeout: float | None = None) -> None:
        wait_for_any([self._reached, self._save], timeout)
        if not self.done():
            raise Timeout(
                f"after {timeout:g} s the checkpoint is still being written",
                waited_s=timeout or 0.0,
            )
        if not self._reached.done():
            background_saves.forget(self._save)
            self._save.result()

    def __await__(self) -> Generator[Any, None, None]:
        yield from signal_first_done(self._reached, self._save).wait().__await__()
        self.result()


class SaveHandle(NamedTuple):
    """One `save`. Each stage is awaited, or asked with `.result(timeout)` and `.done()`.

    `staged`: the state is copied, which it is when `save` returns. `durable`: this rank's part is written. `committed`:
    all ranks' parts are, and the step counts."""

    step: int
    staged: Stage
    durable: Stage
    committed: Stage


class SaverIdentity(NamedTuple):
    """Who this process is among those that save together. `agent`: its socket; "" outside of a job."""

    name: str
    role: str
    rank: int
    world: int
    agent: str


def identify_saver() -> SaverIdentity:
    spec = context.get_identity()
    if spec is None:
        return SaverIdentity("", "", config.own_rank(), config.own_world_size(), "")
    me = spec.info
    if me.role not in spec.job.roles:  # a program that drives the job, and may outlive it
        return SaverIdentity("", "", 0, 1, "")
    job_dir = os.path.dirname(spec.address.removeprefix("ipc://"))
    return SaverIdentity(me.name, me.role, me.rank, me.world_size, locate_saves_socket(job_dir))


def _count_local_ranks() -> int:
    """Return how many ranks of this host may be saving at this moment."""
    spec = context.get_identity()
    if spec is not None:
        return int(spec.info.local_world_size)
    from_torchrun = os.environ.get("LOCAL_WORLD_SIZE", "")
    return int(from_torchrun) if from_torchrun.isdecimal() else 1


def wait_for_earlier_saves(path: str) -> None:
    """Wait for saves that trainers began before they died: else ranks could go on from different steps."""
    me = identify_saver()
    if me.agent:
        has_answered = _ask_agent_to_settle(me, path)
        if not has_answered:
            # An agent that has ended meanwhile refuses a second connection, which is an answer.
            has_answered = _ask_agent_to_settle(me, path)
        if not has_answered:
            raise CheckpointError(f"{path}: cannot wait for earlier saves: {_NOT_ACCEPTED}")
    _wait_while(
        lambda: has_orphaned_writer(path), path
    )  # of no job, or of torchrun's attempt before


def _ask_agent_to_settle(me: SaverIdentity, path: str) -> bool:
    """Wait for the saves that the agent knows of. Return False if it has not read the question."""
    with socket.socket(socket.AF_UNIX) as link:
        try:
            link.connect(me.agent)
        except (ConnectionError, FileNotFoundError):  # An agent that has ended has no saves.
            return True
        question = json.dumps({"settled": {"path": path, "role": me.role}})
        try:
            link.sendall(descriptors.NO_DESCRIPTOR + question.encode() + b"\n")
            # The agent answers by closing the link.
            closed = select.poll()
            closed.register(link, select.POLLIN)
            _wait_while(lambda: not closed.poll(1000), path)
            link.recv(1)
        except ConnectionError:
            return False
    return True


def _wait_while(busy: Callable[[], bool], path: str) -> None:
    begun = said = time.monotonic()
    while busy():
        if (now := time.monotonic()) > begun + _SETTLE_S:
            raise CheckpointError(
                f"{path}: an earlier save is still being written after {_SETTLE_S:g} s"
            )
        if now > said + _SAY_EVERY_S:
            said = now
            log.warning("%s: waiting for a save of an earlier process", path)
        time.sleep(0.05)


class Stager:
    """The saves of this process to one path, one at a time. `of` gives it."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._memory: StagingMemory | None = None
        """None while a writer may read it."""
        self._last: tuple[int, SafeFuture[None]] | None = None
        """The step of the last save, and the future that is done when that is over."""
        self._lock = threading.RLock()

    @staticmethod
    def of(path: str) -> Stager:
        return _by_path.setdefault((os.getpid(), path), Stager(path))

    def wait(self) -> None:
        """Until the last save is over, well or not."""
        while self._last and not wait_for_any([self._last[1]], _SAY_EVERY_S):
            advice = ""
            if identify_saver().world > 1:
                advice = f": the storage is slow, or a rank is missing ({EVERY_RANK_ADVICE})"
            log.warning(
                "%s: still waiting for step %d to be saved%s", self._path, self._last[0], advice
            )

    def save(
        self,
        snapshot: Snapshot,
        step: int,
        settings: Mapping[str, Any],
        alone: bool,
        in_background: Callable[[Callable[[], tuple[int, int]]], Future[None]],
    ) -> SaveHandle:
        """`settings` go to the writer. `in_background` gets what waits for it, and gives bytes written and steps expired."""
        me = identify_saver()._replace(rank=0, world=1) if alone else identify_saver()
        if me.world > 1 and not me.agent:
            raise MisuseError(
                f"{me.world} ranks can save together only in a job: call runtime.init() first, or "
                "start them with peer-runtime launch. One rank that has the whole state (no shards "
                "of FSDP2 or tensor parallelism) can save(..., alone=True)"
            )
        begin = {
            "token": secrets.token_hex(6),
            "path": self._path,
            "step": step,
            "role": me.role,
            "world": me.world,
            "rank": me.rank if me.agent else 0,
        }
        request = {
            **settings,
            "begin": begin,
            "blobs": snapshot.blobs,
            "env": dict(os.environ),
        }
        staged = SafeFuture[None]()
        durable = SafeFuture[None]()
        with self._lock, ExitStack() as held:
            self.wait()
            request["under_way"] = list_steps_in_progress(self._path)
            try:
                memory = self._take_memory(snapshot.size)
                memory.fill(snapshot)
                heard = self._hand_over(request, me, memory, held)
            except OSError as error:
                raise self._failure(step, limits.explain(error)) from error
            link = held.pop_all()
            save = in_background(lambda: self._follow(step, heard, link, memory, durable))
            assert isinstance(save, SafeFuture)  # as all futures of a `SerialExecutor`
            self._last = step, save
        staged.set_result(None)
        committed = Stage(SafeFuture(), save)  # only the end of the save reaches it
        return SaveHandle(step, Stage(staged, save), Stage(durable, save), committed)

    @contextmanager
    def copy(self, snapshot: Snapshot) -> Iterator[memoryview]:
        """Copy a state into the kept memory, for a caller that writes it to the store itself."""
        with self._lock:
            self.wait()
            memory = self._take_memory(snapshot.size)
            try:
                memory.fill(snapshot)
                yield memory.view
            finally:
                memory.map_pages()
                self._memory = memory

    def _take_memory(self, size: int) -> StagingMemory:
        """That of the save before, if it is large enough. `_follow` gives it back."""
        memory, self._memory = self._memory, None
        if memory is not None and len(memory.view) >= size:
            return memory
        del memory  # or the old and the new would have to fit side by side
        return StagingMemory(size + _SLACK, _count_local_ranks())

    def _hand_over(
        self, request: dict[str, Any], me: SaverIdentity, memory: StagingMemory, held: ExitStack
    ) -> Callable[[], dict[str, Any]]:
        """Gives what reads the writer's next message."""
        if me.agent:
            link = held.enter_context(socket.socket(socket.AF_UNIX))
            link.settimeout(None)  # whatever default the program has set
            link.connect(me.agent)
            descriptors.send(link, memory.fd, _SEND_PATIENCE_S)
        else:
            pid, link = start_writer(memory.fd, self._path, os.getpid())
            held.callback(_reap, pid)
            held.enter_context(link)
            link.settimeout(None)
        request |= {
            "by_agent": bool(me.agent),
            "name": me.name,
            "pid": os.getpid(),
        }
        link.sendall(json.dumps(request).encode() + b"\n")
        lines = held.enter_context(link.makefile("rb"))

        def heard() -> dict[str, Any]:
            try:
                return dict(json.loads(lines.readline()))
            except ConnectionResetError:
                if me.agent:
                    return {"error": _NOT_ACCEPTED}
            except (OSError, ValueError):
                pass
            return {"error": f"its {'agent' if me.agent else 'writer'} has died"}

        if me.agent and (refusal := heard()):
            raise OSError(refusal["error"])
        return heard

    def _follow(
        self,
        step: int,
        heard: Callable[[], dict[str, Any]],
        link: ExitStack,
        memory: StagingMemory,
        durable: SafeFuture[None],
    ) -> tuple[int, int]:
        """Listen to the writer up to its last message, whose "error" is "" when the step counts."""
        written = 0
        with link:
            while "error" not in (said := heard()):
                if "log" in said:
                    log.warning("%s", said["log"])
                else:
                    written = said["durable"]
                    durable.set_result(None)
        memory.map_pages()
        self._memory = memory
        if said["error"]:
            raise self._failure(step, said["error"])
        return written, said.get("expired", 0)

    def _failure(self, step: int, why: str) -> CheckpointError:
        return CheckpointError(f"cannot save step {step} in {self._path}: {why}", step)


_by_path = weakref.WeakValueDictionary[tuple[int, str], Stager]()
"""By process id and path: the child of a fork must not use its parent's memory."""

dcp_writers = weakref.WeakKeyDictionary[object, tuple[str, int]]()
"""Path and step of the writers that `torch.distributed.checkpoint` may be using."""


def list_steps_in_progress(path: str) -> list[int]:
    """The steps that this process may be saving there."""
    steps = [step for at, step in dcp_writers.copy().values() if at == path]
    if (last := Stager.of(path)._last) is not None and not last[1].done():
        steps.append(last[0])
    return steps


def _reap(pid: int) -> None:
    with suppress(ChildProcessError):
        os.waitpid(pid, 0)
