"""Opens the links to all hosts of a job, or says of every host that cannot be used why.

Each agent is greeted and says what it is; nothing is started before all of them fit.
"""

from __future__ import annotations

import asyncio
import math
import os
import random
import resource
import secrets
import sys
from collections.abc import Callable, Sequence

from runtime.agent import handshake
from runtime.base.version import VERSION, describe_mismatch
from runtime.errors import WireError
from runtime.launcher import slurm, ssh
from runtime.launcher.link import AgentLink, HostsFailed
from runtime.launcher.ssh import DialSettings
from runtime.plan.hosts import HostFailure
from runtime.plan.plan import Host
from runtime.processes import spawn
from runtime.processes.channel import FrameKind
from runtime.status.records import JobHost, RemoteShell

_FDS_PER_HOST, _OTHER_FDS = 4, 512
_BUSY_S = (1.0, 2.0, 4.0)
"""Pauses before a host that turned us away is dialled again."""
_AFTER_DIAL_S = 60.0
"""An agent that gets no job within this time exits: if its launcher has lost power, TCP would take hours to tell."""
_SSH_FIRST = 0.9
"""ssh times out before we do, so that the error is its own."""
_LATER_CONNECT_S = 4.0
"""ssh's time to connect for later commands, such as `status`."""
_ADDRESSES = 2
"""ssh gives each address of a name the whole ConnectTimeout, so our time must be enough for this many."""


async def dial_all(
    hosts: Sequence[Host],
    settings: DialSettings,
    own: Callable[[], spawn.LocalAgent] = spawn.start_agent,
    lost: list[HostFailure] | None = None,
) -> list[AgentLink]:
    """A link to a greeted agent on each of `hosts`, in their order; each fits what the launcher is.

    `own` gives the agent of this machine. `lost`, if given, takes the hosts that cannot be reached, as long as all
    others fit. Raises `HostsFailed`; nothing is left open then, nor when this is cancelled.
    """
    raise_fd_limit(len(hosts))
    dials = _Dials(hosts, settings, own)
    try:
        await dials.all()
        dials.check(lost)
    except BaseException:
        await asyncio.gather(*(link.close() for link in dials.links.values()))
        raise
    return [dials.links[host.name] for host in hosts if host.name in dials.links]


async def survey_hosts(
    hosts: Sequence[Host], settings: DialSettings
) -> tuple[dict[str, handshake.Hello], list[HostFailure]]:
    """Ask each host what it is, and leave again.

    Return the answers by host name, and why a launch would refuse each host that it would refuse.
    """
    raise_fd_limit(len(hosts))
    dials = _Dials(hosts, settings, spawn.start_agent)
    try:
        await dials.all()
    finally:
        await asyncio.gather(*(link.close() for link in dials.links.values()))
    return dials.hellos(), dials.failures()


def build_remote_argv(
    host: Host, settings: DialSettings, command: str, connect_s: float
) -> list[str]:
    """The local command that runs `command` on the host; connecting may take `connect_s` seconds."""
    if settings.carrier == "srun":
        return slurm.build_srun_argv(host, command)
    return ssh.build_ssh_argv(host, settings, command, connect_s)


def build_remote_shell(host: Host, settings: DialSettings) -> RemoteShell:
    """How commands reach the host later, from whichever directory and machine they run."""
    words = build_remote_argv(host, settings, "", _LATER_CONNECT_S)[:-1]
    if settings.carrier == "srun":
        words.insert(words.index("srun") + 1, f"--jobid={os.environ.get('SLURM_JOB_ID', '')}")
    return RemoteShell(
        host.python or settings.python, ("sh", "-c", 'cd "$0"; exec "$@"', settings.workdir, *words)
    )


def derive_remote_shell(first: JobHost, machine: str) -> RemoteShell | None:
    """To a host that has joined: ssh with the options that lead to the `first` host."""
    if first.way is None or first.way.words[-2] != "--":
        return None
    return first.way._replace(words=(*first.way.words[:-1], machine))


def raise_fd_limit(count: int) -> None:
    """Raise the soft limit of descriptors if need be: the usual 1,024 is too low for some hundred links."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(
        resource.RLIMIT_NOFILE, (max(soft, min(_FDS_PER_HOST * count + _OTHER_FDS, hard)), hard)
    )


class _Dials:
    """The dials of one launch: what has answered, what has failed."""

    def __init__(
        self, hosts: Sequence[Host], settings: DialSettings, own: Callable[[], spawn.LocalAgent]
    ) -> None:
        self._hosts, self._settings, self._own = hosts, settings, own
        self._gate = asyncio.Semaphore(settings.at_once)
        self._until = asyncio.get_running_loop().time() + settings.timeout_s
        turns = math.ceil(len(hosts) / settings.at_once)
        self._connect_s = settings.timeout_s * _SSH_FIRST / max(_ADDRESSES, turns)
        self._failures: dict[str, HostFailure] = {}
        self.links: dict[str, AgentLink] = {}

    async def all(self) -> None:
        """Dial them all; what fails is kept for `check`."""
        async with asyncio.TaskGroup() as group:
            for host in self._hosts:
                group.create_task(self._host(host), name=f"dial {host.name}")

    def hellos(self) -> dict[str, handshake.Hello]:
        """Return what each host that has answered says of itself."""
        return {name: link.hello for name, link in self.links.items() if link.hello is not None}

    def failures(self) -> list[HostFailure]:
        """Return why hosts failed or do not fit, in the order of the hosts."""
        unfit = handshake.find_mismatches(self.hellos(), handshake.describe_host())
        by_name = {failure.host: failure for failure in (*self._failures.values(), *unfit)}
        return [by_name[host.name] for host in self._hosts if host.name in by_name]

    def check(self, lost: list[HostFailure] | None) -> None:
        """Raise `HostsFailed` if any host failed or does not fit."""
        failures = self.failures()
        if lost is not None and self.links and all(failure.unreachable for failure in failures):
            lost += failures
        elif failures:
            raise HostsFailed.from_failures(failures)

    async def _host(self, host: Host) -> None:
        failure = await self._try(host)
        for pause_s in _BUSY_S:
            if failure is None or not ssh.is_busy(failure):
                break
            await asyncio.sleep(random.SystemRandom().uniform(0.5, 1) * pause_s)
            failure = await self._try(host)
        if failure is not None:
            self._failures[host.name] = failure

    async def _try(self, host: Host) -> HostFailure | None:
        """One way to reach a host: a link to its greeted agent, or why not."""
        attempt = _Attempt(host, self._settings)
        try:
            async with asyncio.timeout_at(self._until), self._gate:
                if host.local:
                    attempt.link = await AgentLink.from_local_agent(host, self._own())
                else:
                    await attempt.interpreter(self._connect_s)
                await attempt.greeted()
        except TimeoutError:
            waited = f"waited for {attempt.stage}{attempt.heard()}"
            reason = f"no answer within {self._settings.timeout_s:g} s ({waited})"
            failure = HostFailure(host.name, reason, True)
        except HostsFailed as error:
            (failure,) = error.failures
        except (OSError, WireError) as error:
            failure = HostFailure(host.name, str(error), True)
        except BaseException:
            await attempt.close()
            raise
        else:
            assert attempt.link is not None
            self.links[host.name] = attempt.link
            return None
        await attempt.close()
        return failure


class _Attempt:
    """One attempt to reach one host. Its methods raise `HostsFailed`."""

    def __init__(self, host: Host, settings: DialSettings) -> None:
        self._host, self._settings = host, settings
        self._python = host.python or settings.python
        self.link: AgentLink | None = None
        self.stage = "its turn to be dialled"

    async def interpreter(self, connect_s: float) -> None:
        """Start the interpreter there. It and its package must have our versions."""
        host, token = self._host, secrets.token_hex(8)
        env = self._settings.env
        agent = spawn.make_agent_code(int(self._settings.timeout_s + _AFTER_DIAL_S))
        code = ssh.announce_package(spawn.ROOT, token, agent)
        command = ssh.build_remote_command(self._python, code, token, env)
        argv = build_remote_argv(host, self._settings, command, connect_s)
        self.stage = f"{self._settings.carrier} and {self._python}"
        link = self.link = await AgentLink.start_through(host, argv)
        version, noise = await link.read_marker(token)
        if version is None:
            raise await self._ended(noise)
        here = handshake.drop_patch_level(sys.version.split()[0])
        if handshake.drop_patch_level(version) != here:
            reason = f"python {version} there ({self._python}), but {here} here"
            raise HostsFailed.from_failures([HostFailure(host.name, reason)])

        self.stage = "the package"
        package, _ = await link.read_marker(token)
        if package in (None, ssh.NO_PACKAGE):
            raise await self._ended("")
        if package != VERSION:
            reason = describe_mismatch(self._python + " there", package, "the launcher")
            raise HostsFailed.from_failures([HostFailure(host.name, reason)])

    async def greeted(self) -> None:
        """Ask the agent what it is."""
        assert self.link is not None
        self.stage = "its agent"
        asked = handshake.read_wall_clock()
        self.link.channel.send_message(FrameKind.COMMAND, self._settings.greeting)
        frame = await self.link.channel.receive()
        if frame is None:
            raise await self._ended("")
        hello = self.link.hello = handshake.read_hello(frame)
        self.link.ahead_s = handshake.estimate_clock_offset(
            hello.clock, asked, handshake.read_wall_clock()
        )

    def heard(self) -> str:
        """What may tell why nothing comes: a question that a start-up file asks, what `srun` waits for."""
        said = (self.link.noise or self.link.get_last_stderr_line()) if self.link else ""
        return f"; it said {said!r}" if said else ""

    async def _ended(self, noise: str) -> HostsFailed:
        assert self.link is not None
        words = await self.link.words(noise)
        return HostsFailed.from_failures(
            [ssh.explain_failure(self._host.name, words, self._python, spawn.ROOT)]
        )

    async def close(self) -> None:
        if self.link is not None:
            self.link.kill()
            await self.link.close()
