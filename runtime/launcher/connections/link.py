"""Carries frames to and from one agent, over a pipe or over the standard streams of ssh or srun.

Killing an ssh client does not kill what it started on the other host. But an agent exits when its
input ends. So closing a link is enough to end the agent, and whatever happens to ssh or to the
launcher closes the link. `dial.py` opens the links and does the handshake.
"""

from __future__ import annotations

import asyncio
import os
import re
import signal
from collections import defaultdict
from collections.abc import Sequence
from typing import TYPE_CHECKING

from runtime.base import limits
from runtime.control.failures import HOST_LOST, USAGE
from runtime.errors import RuntimeFault, join_names
from runtime.launcher.connections import ssh
from runtime.plan.plan import Host
from runtime.processes import spawn
from runtime.processes.channel import Channel
from runtime.processes.watch import ChildWatcher

if TYPE_CHECKING:
    from runtime.agent.messages import Hello
    from runtime.plan.hosts import HostFailure

_MAX_STARTUP_OUTPUT_BYTES = 1 << 20
"""A login shell's start-up files are not expected to print more than this."""
_STDERR_TAIL_BYTES = 8192
_SRUN_NOISE_PATTERN = (
    r"(?m)^srun: (error: \S+: task 0: .*|cluster configuration lacks support for cpu binding)$"
)
"""These lines of `srun` only repeat its exit code, or do not matter."""
_TERMINAL_CONTROL_PATTERN = r"(\x1b\[[0-9;?]*[A-Za-z]|[\x00-\x1f\x7f-\x9f])+"
"""We show text from other hosts on our terminal, so it must not contain control sequences."""
_MAX_SIMILAR_FAILURES = 8
_EXIT_TIMEOUT_S = 2.0
_STDERR_TIMEOUT_S = 0.5


class HostsFailed(RuntimeFault):
    """Some hosts cannot be used. The message has a line for each of the `failures`, and
    counts those that only repeat others.

    `code` is the exit code that the launcher should have.
    """

    def __init__(self, reason: str, failures: Sequence[HostFailure] = ()) -> None:
        super().__init__(reason)
        self.failures = tuple(failures)
        self.code = USAGE
        if any(failure.unreachable for failure in failures):
            self.code = HOST_LOST

    @classmethod
    def from_failures(cls, failures: Sequence[HostFailure]) -> HostsFailed:
        """Create the error with one line for each failure, but only a few that are alike."""
        return cls("\n".join(describe_host_failures(failures)), failures)


def describe_host_failures(failures: Sequence[HostFailure], consequence: str = "") -> list[str]:
    """Return a line for each failure, but only for a few that are alike. Count the others.

    `consequence` follows the name of the host.
    """
    lines = []
    hosts_by_kind = defaultdict(list)
    for failure in failures:
        # Group the reasons without the host's name and without digits, so that reasons which differ
        # only in the name or the address count as alike.
        kind = re.sub(r"\d+", "", failure.reason.replace(failure.host, ""))
        hosts_by_kind[kind].append(failure.host)
        if len(hosts_by_kind[kind]) <= _MAX_SIMILAR_FAILURES:
            lines.append(f"host {failure.host}{consequence}: {failure.reason}")
    for hosts in hosts_by_kind.values():
        left_out = hosts[_MAX_SIMILAR_FAILURES:]
        if left_out:
            lines.append(f"{join_names(left_out)}: the same as host {hosts[0]}")
    return lines


class _StderrReader(asyncio.Protocol):
    """Keeps the last bytes that a child process has written to its standard error."""

    def __init__(self) -> None:
        self.last_bytes = bytearray()
        self.closed = asyncio.get_running_loop().create_future()

    def data_received(self, data: bytes) -> None:
        self.last_bytes += data
        del self.last_bytes[:-_STDERR_TAIL_BYTES]

    def connection_lost(self, error: Exception | None) -> None:
        self.closed.set_result(None)

    def get_lines(self) -> tuple[str, ...]:
        """Return the lines that are worth showing, without control sequences."""
        text = re.sub(_SRUN_NOISE_PATTERN, "", self.last_bytes.decode(errors="replace"))
        lines = [re.sub(_TERMINAL_CONTROL_PATTERN, " ", line).strip() for line in text.splitlines()]
        return tuple(filter(None, lines))


class AgentLink:
    """The connection to one agent, together with the local process behind it.

    That process, `pid`, is the reaper of a local agent, or else the ssh or srun client.
    """

    def __init__(self, host: Host, channel: Channel, pid: int = 0) -> None:
        self.host = host
        self.channel = channel
        self.pid = pid
        self.hello: Hello | None = None
        """The agent's description of its host. It is None if there was no handshake."""
        self.clock_ahead_s = 0.0
        """How far the host's clock is ahead of ours."""
        self.startup_output = ""
        """The last line that the host has printed before a marker."""
        self._exit: asyncio.Future[spawn.ExitStatus] = asyncio.get_running_loop().create_future()
        self._exit_watcher = ChildWatcher(pid, self._record_exit) if pid else None
        # Only ssh and srun get a reader. A local agent writes to our own standard error, or to a
        # log file if the job is detached.
        self._stderr_reader: _StderrReader | None = None
        self._stderr_transport: asyncio.BaseTransport | None = None

    @classmethod
    async def from_local_agent(cls, host: Host, agent: spawn.LocalAgent) -> AgentLink:
        """Open the link to an agent that has been started on this machine."""
        channel = await Channel.open(agent.read_fd, agent.write_fd)
        return cls(host, channel, agent.pid)

    @classmethod
    async def start_through(
        cls, host: Host, argv: Sequence[str], *, tied: bool = True
    ) -> AgentLink:
        """Start the command `argv`, and use its standard streams as the link. Raise `OSError`.

        If it is `tied`, it is killed when this process dies.
        """
        # Raise the limit on open files. Each link takes several descriptors, and this process may
        # have a link to every host.
        limits.raise_open_file_limit()
        child_stdin, our_stdin = os.pipe()
        our_stdout, child_stdout = os.pipe()
        our_stderr, child_stderr = os.pipe()
        try:
            streams = spawn.StandardStreams(child_stdin, child_stdout, child_stderr)
            pid = spawn.start(argv, streams=streams, tied=tied)
        except OSError:
            for fd in (our_stdin, our_stdout, our_stderr):
                os.close(fd)
            raise
        finally:
            for fd in (child_stdin, child_stdout, child_stderr):
                os.close(fd)

        link = cls(host, await Channel.open(our_stdout, our_stdin), pid)
        stderr_reader = _StderrReader()
        link._stderr_reader = stderr_reader
        link._stderr_transport, _ = await asyncio.get_running_loop().connect_read_pipe(
            lambda: stderr_reader, os.fdopen(our_stderr, "rb", 0)
        )
        return link

    @property
    def local(self) -> bool:
        """Return whether the agent was started on this machine, without ssh or srun."""
        return self.host.local

    @property
    def stderr(self) -> tuple[str, ...]:
        """Return the last lines on the standard error of ssh or srun, including the agent's."""
        if self._stderr_reader is None:
            return ()
        return self._stderr_reader.get_lines()

    def forget_stderr(self) -> None:
        """Drop what the login has printed, such as a banner, which explains no later failure."""
        if self._stderr_reader is not None:
            self._stderr_reader.last_bytes.clear()

    def get_last_stderr_line(self) -> str:
        """Return the last line of `stderr`, or "" if there is none."""
        return next(reversed(self.stderr), "")

    async def read_marker(self, token: str) -> str | None:
        """Skip the login shell's output up to the next marker line, and return the version in that
        line.

        Our remote command prints a marker for Python, and one for this package.

        Return None if the link ends first, or if there is implausibly much other output.
        """
        skipped_bytes = 0
        while skipped_bytes < _MAX_STARTUP_OUTPUT_BYTES:
            line = await self.channel.read_line()
            if not line:
                break
            version = ssh.parse_marker(line, token)
            if version is not None:
                return version
            self.startup_output = line.decode(errors="replace").strip()
            skipped_bytes += len(line)
        return None

    def kill(self) -> None:
        """Kill a local agent, or else the ssh client, whose agent then sees its input end."""
        if self._exit_watcher is None:
            return
        if self._stderr_reader is not None:
            self._exit_watcher.kill()
            return
        self._exit_watcher.send_signal(spawn.KILL_AGENT_SIGNAL)
        # Send SIGCONT too. Our child is the agent's parent process (the reaper), which kills the
        # agent when it gets the signal above. If it is stopped, it handles no signal until it is
        # continued.
        self._exit_watcher.send_signal(signal.SIGCONT)

    def disown(self) -> None:
        """Let a detached agent go on without us. Kill its ssh client, if it has one."""
        if self._exit_watcher is not None and self._stderr_reader is None:
            self._exit_watcher.disown()
            self._exit_watcher = None
        self.kill()

    async def wait_for_exit(self, timeout: float = _EXIT_TIMEOUT_S) -> spawn.ExitStatus:
        """Return how the local process has ended. Kill it if it outlives `timeout` seconds."""
        try:
            async with asyncio.timeout(timeout):
                status = await asyncio.shield(self._exit)
        except TimeoutError:
            if self._exit_watcher is None:
                return spawn.ExitStatus(code=ssh.SSH_ERROR_EXIT_CODE)
            self.kill()
            status = await asyncio.shield(self._exit)
        if self._stderr_reader is not None:
            # Wait briefly for the rest of its standard error, which may arrive after the process
            # has exited.
            await asyncio.wait({self._stderr_reader.closed}, timeout=_STDERR_TIMEOUT_S)
        return status

    async def wait_for_shell_exit(self, startup_output: str = "") -> ssh.ShellExit:
        """Wait for ssh or srun to exit, as `wait_for_exit` does, and return its exit status and
        last output for an error message.
        """
        status = await self.wait_for_exit()
        signal_name = status.cause if status.signal else ""
        return ssh.ShellExit(status.code, signal_name, self.stderr, startup_output)

    async def close(self) -> None:
        """End the agent's input, and kill the local process if it stays. Closing twice is safe."""
        await self.channel.close()
        if self._exit_watcher is not None:
            await self.wait_for_exit()
        if self._stderr_transport is not None:
            self._stderr_transport.close()
            await asyncio.sleep(0)  # The transport closes its pipe in the loop's next turn.

    def _record_exit(self, watcher: ChildWatcher, status: spawn.ExitStatus) -> None:
        self._exit.set_result(status)
