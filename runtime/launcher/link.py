"""The link to one agent: frames over a pipe, or over the stdio of a process such as `ssh`.

Killing an ssh client leaves what it started alive on the other side: only the end of its input ends an agent.
So closing a link is enough, and whatever happens to ssh or to us closes it. Who is dialled, and what the agents
say of themselves, is the business of `dial.py`.
"""

from __future__ import annotations

import asyncio
import os
import re
import signal
from collections.abc import Sequence
from typing import TYPE_CHECKING

from runtime.errors import RuntimeFault
from runtime.plan.plan import Host
from runtime.processes import spawn
from runtime.processes.channel import Channel
from runtime.processes.watch import ChildWatcher

if TYPE_CHECKING:  # jobs of one host do without
    from runtime.agent.handshake import Hello
    from runtime.launcher.ssh import ShellExit
    from runtime.plan.hosts import HostFailure

UNREACHABLE, REFUSED, _LOST = 69, 2, 255
_NOISE_BYTES = 1 << 20
_TAIL_BYTES = 8192
_SRUN_ADDS = (
    r"(?m)^srun: (error: \S+: task 0: .*|cluster configuration lacks support for cpu binding)$"
)
"""What `srun` says that its exit code says, too, or that nobody needs to know."""
_STEERS = r"(\x1b\[[0-9;?]*[A-Za-z]|[\x00-\x1f\x7f-\x9f])+"
"""What another host says is shown on our terminal, which it must not steer."""
_END_S = 2.0
_TAIL_S = 0.5


class HostsFailed(RuntimeFault):
    """Some hosts cannot be used; the text has a line for each. `.failures`, `.code` of the launcher's exit."""

    def __init__(self, reason: str, failures: Sequence[HostFailure] = ()) -> None:
        super().__init__(reason)
        self.failures = tuple(failures)
        self.code = UNREACHABLE if any(f.unreachable for f in failures) else REFUSED

    @classmethod
    def from_failures(cls, failures: Sequence[HostFailure]) -> HostsFailed:
        return cls("\n".join(f"host {f.host}: {f.reason}" for f in failures), failures)


class _Tail(asyncio.Protocol):
    """The last words on somebody's standard error."""

    def __init__(self) -> None:
        self._data = bytearray()
        self.ended = asyncio.get_running_loop().create_future()

    def data_received(self, data: bytes) -> None:
        self._data += data
        del self._data[:-_TAIL_BYTES]

    def connection_lost(self, error: Exception | None) -> None:
        self.ended.set_result(None)

    def lines(self) -> tuple[str, ...]:
        text = re.sub(_SRUN_ADDS, "", self._data.decode(errors="replace"))
        lines = (re.sub(_STEERS, " ", line).strip() for line in text.splitlines())
        return tuple(filter(None, lines))


class AgentLink:
    """One agent: its host, the frames to and from it, and the local process that carries them.

    `exit` is done when that process (the agent's guard, or the ssh client) has ended; `stderr` holds the last
    lines that it said.
    """

    ahead_s = 0.0
    """How far the host's clock is ahead of ours."""
    noise = ""
    """The last line before the marker."""

    def __init__(self, host: Host, channel: Channel, pid: int = 0) -> None:
        self.host, self.channel, self.pid = host, channel, pid
        self.hello: Hello | None = None
        self.exit: asyncio.Future[spawn.ExitStatus] = asyncio.get_running_loop().create_future()
        self._watch = ChildWatcher(pid, self._process_ended) if pid else None
        self._tail: _Tail | None = None
        self._tail_transport: asyncio.BaseTransport | None = None

    @property
    def local(self) -> bool:
        return self.host.local

    @classmethod
    async def from_local_agent(cls, host: Host, agent: spawn.LocalAgent) -> AgentLink:
        """The link to an agent of this machine. Its standard error is ours."""
        return cls(host, await Channel.open(agent.read_fd, agent.write_fd), agent.pid)

    @classmethod
    async def start_through(cls, host: Host, argv: Sequence[str]) -> AgentLink:
        """Start `argv`, whose standard input and output are to become the frames. Raises `OSError`."""
        (down, to), (by, up), (heard, err) = os.pipe(), os.pipe(), os.pipe()
        try:
            pid = spawn.start(argv, streams=spawn.StandardStreams(down, up, err), tied=True)
        except OSError:
            for fd in (to, by, heard):
                os.close(fd)
            raise
        finally:
            for fd in (down, up, err):
                os.close(fd)
        link = cls(host, await Channel.open(by, to), pid)
        tail = link._tail = _Tail()
        link._tail_transport, _ = await asyncio.get_running_loop().connect_read_pipe(
            lambda: tail, os.fdopen(heard, "rb", 0)
        )
        return link

    async def read_marker(self, token: str) -> tuple[str | None, str]:
        """Wait for the marker line: the interpreter's version, and the last line of noise before it.

        The version is None when the link ended without one, or after more noise than start-up files make.
        """
        from runtime.launcher import ssh

        read = 0
        while read < _NOISE_BYTES and (line := await self.channel.read_line()):
            version = ssh.parse_marker(line, token)
            if version is not None:
                return version, self.noise
            self.noise = line.decode(errors="replace").strip()
            read += len(line)
        return None, self.noise

    @property
    def stderr(self) -> tuple[str, ...]:
        """The last lines on the standard error of ssh or, through it, of the agent."""
        return () if self._tail is None else self._tail.lines()

    def get_last_stderr_line(self) -> str:
        """The last of them; "" if there was none."""
        return next(reversed(self.stderr), "")

    async def words(self, noise: str = "") -> ShellExit:
        """How it ended, once it has; it is killed if it does not."""
        from runtime.launcher.ssh import ShellExit

        exit = await self.wait_for_exit()
        name = exit.cause if exit.signal else ""
        return ShellExit(exit.code, name, self.stderr, noise)

    def kill(self) -> None:
        """End a local agent now, or the ssh client: the agent at its end sees the end of its input."""
        if self._watch is not None and self._tail is None:
            self._watch.send_signal(spawn.KILL_AGENT_SIGNAL)
            self._watch.send_signal(signal.SIGCONT)
        elif self._watch is not None:
            self._watch.kill()

    def disown(self) -> None:
        """The agent goes on without us."""
        if self._watch is not None and self._tail is None:
            self._watch.disown()
            self._watch = None
        self.kill()

    async def wait_for_exit(self, timeout: float = _END_S) -> spawn.ExitStatus:
        """How the local process ended; it is killed after `timeout` seconds."""
        try:
            async with asyncio.timeout(timeout):
                exit = await asyncio.shield(self.exit)
        except TimeoutError:
            if self._watch is None:
                return spawn.ExitStatus(code=_LOST)
            self.kill()
            exit = await asyncio.shield(self.exit)
        if self._tail is not None:  # what it said comes by another pipe than its end
            await asyncio.wait({self._tail.ended}, timeout=_TAIL_S)
        return exit

    async def close(self) -> None:
        """Let go: the agent sees the end of its input; a local process that stays is killed. Idempotent."""
        await self.channel.close()
        if self._watch is not None:
            await self.wait_for_exit()
        if self._tail_transport is not None:
            self._tail_transport.close()
            await asyncio.sleep(0)

    def _process_ended(self, watch: ChildWatcher, exit: spawn.ExitStatus) -> None:
        self.exit.set_result(exit)
