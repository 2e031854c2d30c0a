"""The exchange at `--rdzv-endpoint`, by which a node gets into a job without ssh.

1. The first agent sends the job's id, version and public key.
2. The node makes a key pair, listens with it for that key alone, and sends its address,
   its public key, its version, and who runs what there (`membership.py`).
3. The first agent calls the node there, encrypted, and hands over the job with its secret key.
   Then it says so, or why it has refused.

Steps 1 and 2 are lines of JSON on plain TCP, each with an HMAC under `RUNTIME_JOB_KEY`. A line that is replayed is of no
use without the secret half of its key. Without `RUNTIME_JOB_KEY`, whoever reaches the endpoint can join.
"""

from __future__ import annotations

import asyncio
import hmac
import json
import logging
import os
from collections.abc import Callable, Mapping
from contextlib import closing
from typing import Any

from runtime.agent import applicants
from runtime.agent.applicants import Applicant
from runtime.base import aio
from runtime.base.version import UNSTATED, VERSION, describe_mismatch
from runtime.calls.directory import PeerAddress
from runtime.calls.endpoint import Endpoint
from runtime.errors import ConfigError, RendezvousError, RuntimeFault
from runtime.plan.assignment import Assignment
from runtime.plan.hostinfo import find_source_address
from runtime.plan.hosts import JOB_KEY_VARIABLE, is_local
from runtime.transport.address import Address, parse
from runtime.transport.settings import SocketSettings
from runtime.transport.zmq_transport import ZmqTransport, generate_keys

logger = logging.getLogger(__name__)

_LINE_S, _WELCOME_S = 10.0, 30.0
_AT_ONCE = 128


def seal_line(step: int, message: Mapping[str, Any], key: str) -> bytes:
    """The line for a step of the exchange."""
    body = json.dumps(message).encode()
    return b"peer-runtime %s %s\n" % (_seal(step, body, key), body)


def unseal_line(step: int, line: bytes, key: str) -> dict[str, Any]:
    """What `seal_line` was given. Raises `ConfigError` for another key, `ConnectionError` for a line that is not ours."""
    name, seal, body = [*line.rstrip(b"\n").split(b" ", 2), b"", b""][:3]
    if name != b"peer-runtime":
        raise ConnectionError(
            "another program answers there" if line else "it closed the connection"
        )
    if hmac.compare_digest(seal, _seal(step, body, key)):
        return dict(json.loads(body))
    if not key:
        how = "is set on the first node, but not here"
    elif hmac.compare_digest(seal, _seal(step, body, "")):
        how = "is set here, but not on the first node"
    else:
        how = "differs between this node and the first one"
    raise ConfigError(f"{JOB_KEY_VARIABLE} {how}; set the same on all")


def _seal(step: int, body: bytes, key: str) -> bytes:
    return hmac.new(os.fsencode(key.strip()), b"%d%s" % (step, body), "sha256").hexdigest().encode()


async def _line(reader: asyncio.StreamReader, limit: float) -> bytes:
    async with asyncio.timeout(limit):
        try:
            return await reader.readline()
        except ValueError:
            raise ConnectionError("another program answers there") from None


class Reception(aio.Service):
    """The first agent's side. `welcome` gives what each node gets. Starting raises `ConfigError` if the port is taken."""

    def __init__(
        self, assignment: Assignment, endpoint: Endpoint, welcome: Callable[[], Mapping[str, Any]]
    ) -> None:
        super().__init__("reception")
        self._assignment, self._endpoint, self._welcome = assignment, endpoint, welcome
        self._key = assignment.env.get(JOB_KEY_VARIABLE, "")
        self._first = applicants.describe_applicant(assignment.host, assignment.job)
        self._server: asyncio.Server | None = None

    async def _on_start(self) -> None:
        assert self._assignment.endpoint is not None
        host, port = self._assignment.endpoint
        try:  # on all addresses: the name may stand for another one here than on other nodes
            self._server = await asyncio.start_server(
                self._connected, host if is_local(host, ()) else None, port
            )
        except OSError as error:
            raise ConfigError(f"cannot listen at {host}:{port}: {error.strerror}") from None

    async def _on_close(self) -> None:
        if self._server is not None:
            self._server.close()

    def _connected(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if self.running and len(self._tasks) < _AT_ONCE:
            self.spawn(self._receive(reader, writer), "node")
        else:
            writer.close()  # a node tries again

    async def _receive(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        assert self._assignment.security is not None
        offer = {
            "job": self._assignment.job_id,
            "name": self._assignment.job.name,
            "key": self._assignment.security[0].hex(),
            "ip": self._assignment.address,
            "version": VERSION,
        }
        with closing(writer):
            writer.write(seal_line(1, offer, self._key))
            try:
                node = unseal_line(2, await _line(reader, _LINE_S), self._key)
                if refusal := self._examine(node):
                    logger.warning("a node was refused: %s", refusal)
                    writer.write(seal_line(3, {"problem": refusal, "refused": True}, self._key))
                    return
                if parse(node["address"]).scheme != "tcp":
                    return
                there = PeerAddress(f"@joining.{node['token']}", node["address"])
                await self._endpoint.call(there, "welcome", (self._welcome(),), timeout=_WELCOME_S)
                problem = ""
            except Exception as error:  # noqa: BLE001 - anybody may have sent anything
                logger.info("%s has not joined: %r", writer.get_extra_info("peername"), error)
                problem = str(error) if isinstance(error, RuntimeFault) else "not understood"
            writer.write(seal_line(3, {"problem": problem}, self._key))

    def _examine(self, node: Mapping[str, Any]) -> str:
        """Return why the node that has sent this is refused; "" if it is not."""
        version = node.get("version", UNSTATED)
        if version != VERSION:
            there = f"the node at {parse(node['address']).target}"
            return describe_mismatch(there, version, f"the job on {self._first.host}")
        applicant = Applicant(**node["applicant"])
        refusal = applicants.find_refusal(applicant, self._first, has_key=bool(self._key.strip()))
        difference = applicants.compare_programs(applicant, self._first)
        if difference and not refusal:
            logger.warning("%s; it joins, since it has the job's id or key", difference)
        return refusal


async def request_welcome(
    at: tuple[str, int], me: Applicant, key: str, ports: tuple[int, int] | None
) -> dict[str, Any]:
    """Ask the first node for the welcome.

    Raises `OSError` where trying again may help, else `RuntimeFault`.
    """
    async with asyncio.timeout(_LINE_S):
        reader, writer = await asyncio.open_connection(*at)
    with closing(writer):
        offer = unseal_line(1, await _line(reader, _LINE_S), key)
        job = f"the job at {at[0]}:{at[1]}"
        if me.job_id not in (None, offer["job"], offer["name"]):
            raise ConfigError(
                f"{job} has the id {offer['job']}, not {me.job_id}; "
                "each job needs a port of its own"
            )
        version = offer.get("version", UNSTATED)
        if version != VERSION:
            raise ConfigError(f"{describe_mismatch(job, version)}; install the same on all nodes")
        keys = generate_keys()._replace(allowed=frozenset([bytes.fromhex(offer["key"])]))
        token, got = os.urandom(8).hex(), dict[str, Any]()
        address = str(Address("tcp", find_source_address(offer["ip"])))
        transport = ZmqTransport(
            f"@joining.{token}", address, SocketSettings(security=keys, ports=ports)
        )

        async def welcome(given: dict[str, Any]) -> None:
            got.update(given)

        async with Endpoint(transport) as endpoint:
            endpoint.export("welcome", welcome)
            request = {
                "token": token,
                "address": endpoint.address.address,
                "version": VERSION,
                "applicant": me._asdict(),
            }
            writer.write(seal_line(2, request, key))
            said = unseal_line(3, await _line(reader, _WELCOME_S + _LINE_S), key)
    if said.get("refused"):
        raise ConfigError(f"{at[0]}:{at[1]} has refused this node: {said['problem']}")
    if not got:
        raise RendezvousError(
            f"the first node cannot call this one ({said['problem']}); nodes must reach each other on all ports, or on those of --port-range"
        )
    return got
