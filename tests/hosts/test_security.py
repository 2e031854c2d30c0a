"""What a job on two hosts shows to others."""

from __future__ import annotations

import ipaddress
import json
import sys
import time
from collections.abc import Callable
from pathlib import Path

from tests.support.hosts import Hosts
from tests.support.secret_keys import KEYS, leaks

SSH = {"0.0.0.0"}


_TALK = """
import os, pathlib, time
import runtime
from runtime.calls import context

runtime.export_rpc_method("host", lambda: os.uname().nodename)
runtime.barrier("exported")
spec = context.get_unclaimed_spec()
if os.environ["RANK"] == "0":
    assert runtime.RoleGroup("default").call("host").result(20) == ["host1", "host2"]
    path = pathlib.Path("keys")
    path.touch(0o600)
    path.write_bytes(spec.security.secret)
runtime.barrier("asked")
pathlib.Path("ready." + os.environ["RANK"]).touch()
while not pathlib.Path("enough").exists():
    time.sleep(0.05)
"""


_SCAN = """
import json, socket, sys
answers = []
for port in sys.argv[2:]:
    with socket.create_connection((sys.argv[1], int(port)), 5) as one:
        one.settimeout(8)
        got = b""
        try:
            one.sendall(b"GET / HTTP/1.1" + bytes(90))
            while data := one.recv(4096):
                got += data
        except ConnectionError:
            pass
        answers.append(len(got))
print(json.dumps(answers))
"""


def test_a_job_on_two_hosts_shows_its_key_nowhere_and_its_ports_are_closed_to_others(
    hosts: Hosts, write: Callable[[str, str], Path], tmp_path: Path
) -> None:
    script = write("talk.py", _TALK)
    words = (sys.executable, "-m", "runtime.launch", "--hosts", "host1:1,host2:1", script)
    job = hosts.popen("host1", *words, cwd=tmp_path)
    try:
        until = time.monotonic() + 30
        while not all((tmp_path / f"ready.{rank}").exists() for rank in "01"):
            assert time.monotonic() < until
            assert job.poll() is None
            time.sleep(0.05)
        secret = (tmp_path / "keys").read_bytes()
        pids = [pid for host in ("host1", "host2") for pid in hosts.pids(host)]
        folders = [tmp_path, *(hosts.path(host, "/tmp") for host in ("host1", "host2"))]
        assert len(pids) >= 5
        # A host's /tmp also has the folders that all hosts share, with the files of earlier tests.
        began = script.stat().st_ctime
        assert leaks(KEYS._replace(secret=secret), pids, folders, since=began) == []
        for host in ("host1", "host2"):
            address, ports = hosts.address(host), _listening(hosts.pids(host)[0])
            assert {where for where, _ in ports} <= {address, "127.0.0.1"} | SSH, ports
            ours = [str(port) for where, port in ports if where == address and port != 22]
            assert len(ours) >= 2
            for scanner, most in (("host3", 0), ("host2", 64), ("host1", 64)):
                found = hosts.python(scanner, "-c", _SCAN, address, *ours).stdout
                assert max(json.loads(found)) <= most, (host, scanner, found)
    finally:
        (tmp_path / "enough").touch()
        try:
            assert job.wait(20) == 0
        finally:
            job.kill()
            job.wait()
    hosts.assert_empty()


def _listening(pid: int) -> set[tuple[str, int]]:
    """Where somebody listens on the host of a process."""
    rows = [line.split() for line in Path(f"/proc/{pid}/net/tcp").read_text().splitlines()[1:]]
    found = [row[1].split(":") for row in rows if row[3] == "0A"]
    return {
        (str(ipaddress.IPv4Address(bytes.fromhex(ip)[::-1])), int(port, 16)) for ip, port in found
    }
