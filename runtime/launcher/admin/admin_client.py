"""Connects to the admin endpoint (`status/admin.py`) on one host of a job.

On this machine the endpoint runs in our own process. On another host it is started through the
same ssh or srun command that started the host's agent. A program that asks again and again keeps
those logins in a `LoginPool`.
"""

from __future__ import annotations

import asyncio
import os
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext
from contextvars import ContextVar
from typing import Any, NamedTuple

from runtime.base.checks import parse_seconds
from runtime.base.messages import Request, decode, decode_answer, encode
from runtime.base.version import VERSION, describe_mismatch
from runtime.errors import ConfigError, RuntimeFault
from runtime.launcher.connections import ssh
from runtime.launcher.connections.link import AgentLink
from runtime.plan.plan import Host
from runtime.processes import spawn
from runtime.processes.awake import timeout_awake
from runtime.processes.channel import FrameKind
from runtime.status import jobs
from runtime.status.admin import AdminEndpoint, answer_from_log_folder
from runtime.status.messages import AnswerCheck, ProcessesRequest
from runtime.status.records import JobHost, LogFolderHost, RemoteShell

MAX_CONCURRENT_LOGINS = 8
ANSWER_TIMEOUT_S = 10.0
"""The time limit for logging in to a host, and then for each answer."""
_TIMEOUT_VARIABLE = "RUNTIME_CONNECT_TIMEOUT"
"""The variable of `--connect-timeout`. Python may take longer to start from a busy NFS server."""

_ExchangeFunction = Callable[[dict[str, Any]], Awaitable[Any]]
"""A function that sends an encoded request to an endpoint, and returns the encoded answer."""
_current_pool: ContextVar[LoginPool | None] = ContextVar("login_pool", default=None)


class AdminConnection:
    """A connection to the admin endpoint of `host`. It carries one request at a time.

    Its methods raise `RuntimeFault` if the host does not answer, or cannot serve the request.
    """

    def __init__(self, host: JobHost, exchange: _ExchangeFunction) -> None:
        self.host = host
        self.has_failed = False
        """Whether a request has failed. Its answer may still come, or the agent has hung up."""
        self._exchange = exchange

    async def ask[AnswerT](self, request: Request[AnswerT]) -> AnswerT:
        """Send a `HostRequest`, and return the endpoint's answer."""
        return decode_answer(request, await self._send(request))

    async def ask_agent[AnswerT](self, request: Request[AnswerT]) -> AnswerT | None:
        """Send an `AgentRequest`, and return the answer, or None if the host has no agent."""
        data = await self._send(request)
        if decode(data, AnswerCheck).gone:
            return None
        return decode_answer(request, data)

    async def has_processes(self, wait_s: float = 0.0) -> bool:
        """Wait up to `wait_s` for the job's processes to exit, and return whether any is left."""
        answer = await self.ask(ProcessesRequest(wait_s))
        return bool(answer.processes)

    async def _send(self, request: Request[Any]) -> Any:
        """Send a request with its envelope, and return the answer without decoding it."""
        envelope = {**self.host._asdict(), "version": VERSION}
        try:
            async with _enforce_answer_timeout():
                data = await self._exchange(envelope | encode(request))
            problem = decode(data, AnswerCheck).problem
            if problem is not None:
                raise RuntimeFault(problem)
        except BaseException:
            self.has_failed = True
            raise
        return data


class _Login(NamedTuple):
    """An admin endpoint that runs on another host until `stack` is closed."""

    exchange: _ExchangeFunction
    stack: AsyncExitStack


class LoginPool:
    """Keeps logins to other hosts open, so that `connect_admin` can use them again."""

    def __init__(self) -> None:
        self._idle_logins: dict[object, list[_Login]] = {}
        self._is_closed = False

    def use_in_this_task(self) -> None:
        """Make `connect_admin` use this pool in the current task, and in the tasks it starts."""
        _current_pool.set(self)

    def take(self, host: JobHost) -> _Login | None:
        """Remove an idle login to `host` from the pool and return it, if there is one."""
        logins = self._idle_logins.get(_identify_agent(host))
        return logins.pop() if logins else None

    def keep(self, host: JobHost, exchange: _ExchangeFunction, stack: AsyncExitStack) -> None:
        """Take over the login that `stack` would end, unless the pool is closed."""
        if not self._is_closed:
            login = _Login(exchange, stack.pop_all())
            self._idle_logins.setdefault(_identify_agent(host), []).append(login)

    async def close(self) -> None:
        """End the idle logins now, and each of the others after its use."""
        self._is_closed = True
        closings = []
        for logins in self._idle_logins.values():
            closings += [login.stack.aclose() for login in logins]
        self._idle_logins.clear()
        await asyncio.gather(*closings)


def _identify_agent(host: JobHost) -> object:
    """Return the key of a host's logins. An endpoint stays with the first agent that it asks."""
    return host.name, host.job_dir, *host.process


@asynccontextmanager
async def connect_admin(
    host: JobHost, login_limit: asyncio.Semaphore | None = None
) -> AsyncIterator[AdminConnection]:
    """Open a connection to a host's admin endpoint. Raise `RuntimeFault` if that fails.

    `login_limit` is held while logging in, to bound the number of concurrent logins.
    """
    pool = _current_pool.get()
    idle_login = pool.take(host) if pool else None
    async with AsyncExitStack() as stack:
        exchange: _ExchangeFunction
        if isinstance(host, LogFolderHost):
            exchange = answer_from_log_folder
        elif idle_login is not None:
            stack.push_async_exit(idle_login.stack)
            exchange = idle_login.exchange
        elif jobs.is_here(host):
            endpoint = AdminEndpoint()
            stack.push_async_callback(endpoint.close)
            exchange = endpoint.answer
        elif host.way is None:
            raise RuntimeFault("no way there is known")
        else:
            async with login_limit or nullcontext(), _enforce_answer_timeout():
                exchange = await _start_remote_endpoint(host.name, host.way, stack)
        connection = AdminConnection(host, exchange)
        yield connection
        if pool is not None and not connection.has_failed and not jobs.is_here(host):
            pool.keep(host, exchange, stack)


async def _start_remote_endpoint(
    name: str, shell: RemoteShell, stack: AsyncExitStack
) -> _ExchangeFunction:
    """Log in to the host `name`, and run the admin endpoint there until `stack` is closed."""
    token = secrets.token_hex(8)
    endpoint_code = spawn.make_bootstrap_code("runtime.status.door")
    code = ssh.prepend_package_version_marker(spawn.ROOT, token, endpoint_code)
    command = ssh.build_remote_command(shell.python, code, token)
    link = await AgentLink.start_through(Host(name, local=False), [*shell.words, command])
    stack.push_async_callback(link.close)
    stack.callback(link.kill)
    # Skip the first marker line, which has Python's version. Any version will do here.
    await link.read_marker(token)
    startup_output = link.startup_output
    package_version = await link.read_marker(token)

    async def exchange(request: dict[str, Any]) -> dict[str, Any]:
        """Send one request. If the endpoint has exited, raise the most likely reason."""
        link.channel.send_message(FrameKind.COMMAND, request)
        frame = await link.channel.receive()
        if frame is not None:
            return frame.unpack()
        if package_version not in (None, ssh.NO_PACKAGE, VERSION):
            raise RuntimeFault(describe_mismatch(name, str(package_version)))
        shell_exit = await link.wait_for_shell_exit(startup_output)
        failure = ssh.explain_failure(name, shell_exit, shell.python, spawn.ROOT)
        raise RuntimeFault(failure.reason)

    return exchange


@asynccontextmanager
async def _enforce_answer_timeout() -> AsyncIterator[None]:
    """Limit the block's time, and raise a timeout or an `OSError` as `RuntimeFault`."""
    try:
        allowed_s = parse_seconds(os.environ.get(_TIMEOUT_VARIABLE) or "0")
    except ValueError as error:
        raise ConfigError(f"{_TIMEOUT_VARIABLE} {error}") from None
    timeout_s = max(ANSWER_TIMEOUT_S, allowed_s)
    try:
        async with timeout_awake(timeout_s):
            yield
    except TimeoutError:
        problem = f"no answer within {timeout_s:g} s ({_TIMEOUT_VARIABLE} allows more)"
        raise RuntimeFault(problem) from None
    except OSError as error:
        raise RuntimeFault(str(error)) from None
