"""Connect two of our endpoints as if on two hosts, by ZeroMQ over TCP loopback.

`python -m bench.tcp_peers SIDE KIND DIRECTORY`: SIDE is serve or call, KIND `small` (64 bytes there
and back, with deadlines) or a number of MiB (arrays of that size as the argument, see
`bench.tensor`). The caller is a coroutine on the endpoint's loop. With `-curve` behind the kind the
connection is encrypted, as it always is in a job.
"""

from __future__ import annotations

import asyncio
import pickle
import sys
from pathlib import Path

from bench import timing
from bench.rpc_job import LIMIT_S
from bench.tensor_job import Sink, measure_arguments
from bench.timing import PAYLOAD
from runtime.calls.directory import PeerAddress
from runtime.calls.endpoint import Endpoint
from runtime.transport.settings import SocketSettings
from runtime.transport.zmq_transport import ZmqTransport, generate_keys

SERVER = "server-0.00000001"
CALLER = "caller-0.00000002"


async def echo(payload: bytes) -> bytes:
    return payload


def make_transport(peer: str, kind: str, directory: Path) -> ZmqTransport:
    settings = SocketSettings(insecure=True)
    if kind.endswith("-curve"):
        keys = directory / "keys"
        if peer == SERVER:
            keys.write_bytes(pickle.dumps(generate_keys()))
        settings = SocketSettings(security=pickle.loads(keys.read_bytes()))
    return ZmqTransport(peer, "tcp://127.0.0.1:0", settings)


async def serve(kind: str, directory: Path) -> None:
    async with Endpoint(make_transport(SERVER, kind, directory), role="server", rank=0) as endpoint:
        endpoint.export("echo", echo)
        endpoint.export_instance(None, Sink())
        (directory / "address").write_text(endpoint.address.address)
        await timing.wait_for_figures(directory)


async def call(kind: str, directory: Path) -> dict[str, float]:
    """Measure small calls or large arguments, as `kind` says."""
    server = PeerAddress(SERVER, (directory / "address").read_text(), "server", 0)
    async with Endpoint(make_transport(CALLER, kind, directory), role="caller", rank=0) as endpoint:
        size = kind.removesuffix("-curve")
        if size == "small":
            return await timing.measure_calls(
                lambda: endpoint.call(server, "echo", (PAYLOAD,), timeout=LIMIT_S)
            )
        await endpoint.call(server, "echo", (PAYLOAD,))
        return await measure_arguments(
            lambda method, array: endpoint.call(server, method, (array,)), int(size) * timing.MIB
        )


if __name__ == "__main__":
    folder = Path(sys.argv[3])
    if sys.argv[1] == "serve":
        asyncio.run(serve(sys.argv[2], folder))
    else:
        timing.write_figures(asyncio.run(call(sys.argv[2], folder)), folder)
