"""The ports of servers, and the watch over a server that listens on loopback."""

import asyncio
import socket
from contextlib import asynccontextmanager, suppress
from types import SimpleNamespace

import pytest

from runtime.agent.supervision.server_probe import ProbeTarget, probe_server
from runtime.agent.supervision.servers import ProbeTiming, ServerOutlets, ServerPorts, ServerWatch
from runtime.errors import ResourceInsufficientError
from runtime.job import ActorInfo, Entry, JobSpec, RoleSpec
from runtime.processes.ports import PortChooser


@asynccontextmanager
async def serve(*answers):
    """Yield the port of a server that gives these answers in turn. None is no answer."""
    remaining = list(answers)

    async def answer(reader, writer):
        with suppress(OSError, asyncio.IncompleteReadError):
            await reader.readuntil(b"\r\n\r\n")
            reply = remaining.pop(0)
            if reply is None:
                await reader.read()
            else:
                writer.write(reply)
        writer.close()

    async with await asyncio.start_server(answer, "127.0.0.1", 0) as server:
        yield server.sockets[0].getsockname()[1]
    assert remaining == []


def ignore(*_):
    pass


def status(code):
    return b"HTTP/1.1 %d Text\r\n\r\n" % code


@pytest.mark.parametrize(
    ("answer", "health", "problem"),
    [
        (status(204), "healthy", ""),
        (status(503), "failing", "/health: status 503"),
        (status(302), "unclear", "/health: status 302"),
        (b"", "unclear", "not HTTP"),
        (b"x" * 100_000, "unclear", "not HTTP"),
    ],
    ids=["204", "503", "302", "nothing", "no line"],
)
async def test_a_probe_judges_the_status_line(answer, health, problem):
    async with serve(answer) as port:
        result = await probe_server(ProbeTarget("127.0.0.1", port, "/health"), 60, ignore)
    assert result.health == health
    assert problem in result.problem


async def test_a_silent_server_may_be_busy_and_a_closed_port_is_a_failure():
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        target = ProbeTarget(*listener.getsockname(), "/health")
        refused = await probe_server(target, 60, ignore)
        assert refused == ("failing", f"{target.url}/health: connection refused")
        listener.listen()
        assert (await probe_server(target, 0.01, ignore)).health == "silent"
        assert (await probe_server(target._replace(ready="tcp"), 60, ignore)).health == "healthy"
    assert ProbeTarget("::1", 80, "tcp").url == "tcp://[::1]:80"


async def test_a_server_is_reported_when_ready_and_killed_after_four_failures_in_a_row():
    reports = []
    warnings = []
    kills = []

    async def ask(report):
        reports.append((report.is_ready, report.problem[-3:]))

    codes = [503, 503, 200, 500, 500, 500, 200, 500, 429, 500, 500, 500]
    async with serve(*map(status, codes)) as port:
        role = RoleSpec("llm", "simple", Entry("program", "serve"), ready="/health")
        spec = SimpleNamespace(
            job=JobSpec("j", {"llm": role}),
            info=ActorInfo("llm-0", "llm", 0),
            peer="llm-0.0",
            env={"RUNTIME_IP": "127.0.0.1", "RUNTIME_PORT": str(port)},
        )
        outlets = ServerOutlets(
            ask, warnings.append, lambda *why: kills.append(why), ignore, ignore
        )
        await ServerWatch(spec, outlets, ProbeTiming(0, 0, 60, 0)).run()
    assert reports == [(False, "503"), (True, "")]
    assert warnings[0].startswith("llm-0 is still starting after")
    url = f"http://127.0.0.1:{port}/health"
    assert kills == [("its health check failed 4 times", f"{url}: status 500")]


def test_a_server_keeps_its_port_unless_somebody_has_taken_it():
    ports = ServerPorts(PortChooser())
    port = ports.assign("llm-0")
    assert ports.assign("llm-1") != port
    assert ports.assign("llm-0") == port
    with socket.create_server(("127.0.0.1", port)):
        assert ports.assign("llm-0") != port


def test_the_port_of_a_loading_server_goes_to_no_other():
    port = PortChooser().choose()
    ports = ServerPorts(PortChooser((port, port)))
    assert ports.assign("llm-0") == port
    with pytest.raises(ResourceInsufficientError, match="--port-range"):
        ports.assign("judge-0")
    ports.forget_removed_roles(["judge"])
    assert ports.assign("judge-0") == port
