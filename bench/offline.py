"""Run a command where there is no network but loopback: `python -m bench.offline COMMAND...`.

Start real Ray only so, or on test hosts. Even with its statistics off, Ray asks the metadata
addresses of clouds when it starts, and it looks for a route to a public address.
"""

from __future__ import annotations

import fcntl
import os
import socket
import struct
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

SIOCSIFFLAGS = 0x8914
IFF_UP = 0x1
INSIDE = "--inside-namespace"

SETTINGS = {
    "AWS_EC2_METADATA_DISABLED": "true",
    "GLOO_SOCKET_IFNAME": "lo",
    "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",  # keeps Ray on the loopback address
    "RAY_USAGE_STATS_ENABLED": "0",
}


def wrap(command: Sequence[str]) -> list[str]:
    """Return the command line that runs `command` in a network namespace of its own."""
    unshare = ["unshare", "--net"]
    if os.geteuid() != 0:
        unshare.append("--map-root-user")
    return [*unshare, sys.executable, "-I", __file__, INSIDE, *command]


def require_isolation() -> None:
    """Exit unless loopback is the only network interface of this process that has a route."""
    # Some kernels give each namespace unused tunnel devices, so the names alone do not tell.
    ipv4_routes = Path("/proc/net/route").read_text().splitlines()[1:]
    interfaces = {route.split()[0] for route in ipv4_routes}
    ipv6_table = Path("/proc/net/ipv6_route")
    if ipv6_table.exists():
        interfaces |= {route.split()[-1] for route in ipv6_table.read_text().splitlines()}
    if interfaces - {"lo"}:
        sys.exit("this must run without a network: start it by `python -m bench.offline`")


def require_test_host() -> None:
    """Exit unless this process is on a test host, whose only route leads to the other ones."""
    # Only the programs for test hosts need this, and `wrap` runs this file without the clone.
    from tests.support.testbed.rack import NETWORK

    routes = subprocess.check_output(["ip", "-4", "route"], text=True).splitlines()
    destinations = [route.split()[0] for route in routes]
    if destinations != [f"{NETWORK}.0/24"]:
        sys.exit("this must run on a test host: start it by `python -m bench hosts`")


def prepare_home(home: Path) -> None:
    """Write the file that keeps Ray from finding out in which cloud it runs."""
    (home / "ray_bootstrap_config.yaml").write_text("{}\n")


def _run_inside(command: Sequence[str]) -> int:
    require_isolation()
    with socket.socket() as any_socket:
        fcntl.ioctl(any_socket, SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", IFF_UP))
    with tempfile.TemporaryDirectory(prefix="offline-") as home:
        prepare_home(Path(home))
        return subprocess.call(command, env={**os.environ, **SETTINGS, "HOME": home})


if __name__ == "__main__":
    if len(sys.argv) < 2:
        sys.exit("usage: python -m bench.offline COMMAND [ARGUMENT ...]")
    if sys.argv[1:2] == [INSIDE]:
        sys.exit(_run_inside(sys.argv[2:]))
    sys.exit(subprocess.call(wrap(sys.argv[1:])))
