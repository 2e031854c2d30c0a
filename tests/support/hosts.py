"""Give tests several hosts on this machine, each with its own address, sshd, /tmp and pids.

A test process builds five hosts once. What a test breaks (a cable, the power, a mount) is put right
after it. docs/contributing/testbed.md is the guide.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from runtime.launcher.exported import VariableKind, select_variables
from runtime.processes.jobdir import remove_job_dir
from tests.support import processes
from tests.support.job import ROOT
from tests.support.needs import need, need_root
from tests.support.testbed.rack import Rack

OWN_HOME = "/tmp/own-home"
"""The home that the fixture `own_homes` gives to each host."""

LONG_HEARTBEAT_TIMEOUT_S = 120
"""The timeout in a test that waits for no loss. However busy the machine is, no host misses it."""

_COUNT = 5
_SYSTEM_PROCESSES = ("/bin/sh -e ", "sshd: /usr/sbin/sshd", "sleep 86400")
_PACKAGES = {"sshd": "openssh-server", "ip": "iproute2", "iptables": "iptables"}

HAS_FAILED = pytest.StashKey[bool]()
"""Whether the body of a test has failed. `conftest.py` stores this on the test."""


def make_heartbeat_env(timeout_s: float) -> dict[str, str]:
    """Return the variables with which a job counts a silent host as lost after `timeout_s`."""
    return {
        "RUNTIME_COORDINATOR_HEARTBEAT_INTERVAL_MS": "200",
        "RUNTIME_COORDINATOR_HEARTBEAT_TIMEOUT_MS": str(int(timeout_s * 1000)),
    }


class Hosts:
    """The hosts "host1", "host2" and so on, as a test uses them."""

    def __init__(self, rack: Rack) -> None:
        self._hosts = rack.hosts
        self.names = tuple(rack.hosts)
        # The folder with the keys and the settings of ssh.
        self.state = rack.state
        self.env: dict[str, str] = {}
        """Variables for all programs that are started from now on. Their own `env` wins."""
        self._changed_hosts: set[str] = set()
        self._mounts: list[tuple[str, Path | str]] = []
        self._is_cut = False
        self._started: list[subprocess.Popen[bytes]] = []

    def address(self, host: str) -> str:
        """Return the IPv4 address of a host."""
        return self._hosts[host].address

    # -- programs -----------------------------------------------------------------------------

    def exec(
        self, host: str, *argv: object, check: bool = True, timeout: float = 120.0, **more: Any
    ) -> subprocess.CompletedProcess[str]:
        """Run a program on a host. `more` may hold `env` (added to ours), `cwd` and `input`."""
        command = self._hosts[host].wrap(argv)
        env = _make_environment(host, {**self.env, **(more.pop("env", None) or {})})
        done = subprocess.run(
            command, text=True, capture_output=True, timeout=timeout, env=env, **more
        )
        if check and done.returncode:
            pytest.fail(f"{host}: {argv}: exit {done.returncode}\n{done.stdout}{done.stderr}")
        return done

    def popen(self, host: str, *argv: object, **more: Any) -> subprocess.Popen[bytes]:
        """Start a program on a host. It dies with the returned process. `more` is for `Popen`."""
        env = _make_environment(host, {**self.env, **(more.pop("env", None) or {})})
        process = subprocess.Popen(self._hosts[host].wrap(argv), env=env, **more)
        self._started.append(process)
        return process

    def python(self, host: str, *argv: object, **more: Any) -> subprocess.CompletedProcess[str]:
        """Run this interpreter on a host."""
        return self.exec(host, sys.executable, *argv, **more)

    def kill_unfinished(self, besides: Collection[int]) -> list[object]:
        """Kill what `popen` has started and is still running, and return its command lines.

        If there is any, its children cannot be told from other processes of the hosts. So all of
        those are killed too, `besides` the given pids.
        """
        for process in self._started:
            with suppress(subprocess.TimeoutExpired):
                process.wait(5)  # it may be on its way out
        unfinished = [process for process in self._started if process.poll() is None]
        self._started.clear()
        if not unfinished:
            return []
        self.kill_all(besides)
        for process in unfinished:
            process.wait()
        return [process.args for process in unfinished]

    def kill_all(self, besides: Collection[int]) -> None:
        """Kill the processes of all hosts, `besides` the given pids."""
        for pid in self.list_all_pids().difference(besides):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    # -- faults -------------------------------------------------------------------------------

    def cut(self, host: str, other: str | None = None) -> None:
        """Drop all packets between two hosts, or between one host and all others."""
        self._is_cut = True
        others = [other]
        if other is None:
            others = [name for name in self.names if name != host and self.has_power(name)]
        for name in others:
            self._hosts[name].drop_packets_from(self._hosts[host])
            self._hosts[host].drop_packets_from(self._hosts[name])

    def cut_one_way(self, sender: str, receiver: str) -> None:
        """Drop the packets that one host sends to another. Those in the other direction arrive."""
        self._is_cut = True
        self._hosts[receiver].drop_packets_from(self._hosts[sender])

    def heal(self) -> None:
        """Undo every cut."""
        for name in filter(self.has_power, self.names):
            self._hosts[name].stop_dropping()
        self._is_cut = False

    def freeze(self, host: str) -> None:
        """Make every process of a host hang. Its kernel still answers TCP."""
        self._changed_hosts.add(host)
        self._hosts[host].cgroup.set_frozen(True)

    def thaw(self, host: str) -> None:
        self._hosts[host].cgroup.set_frozen(False)

    def kill(self, host: str) -> None:
        """Take a host's power. Its peers see silence."""
        self._changed_hosts.add(host)
        self._hosts[host].power_off()

    def boot(self, host: str) -> None:
        """Give a host its power back. What it had in /tmp is still there."""
        self._hosts[host].power_on()
        self._hosts[host].wait_until_booted()

    def delay(self, host: str, ms: float, jitter_ms: float = 0, loss_percent: float = 0) -> None:
        """Make what a host receives come late, or not at all."""
        self._changed_hosts.add(host)
        self._hosts[host].start_delaying(ms, jitter_ms, loss_percent)

    def stop_delaying(self, host: str) -> None:
        self._hosts[host].stop_delaying()

    def memory(self, host: str, size: str) -> None:
        """Limit the memory of all processes of a host together, for example to "512M"."""
        self._changed_hosts.add(host)
        self._hosts[host].cgroup.limit_memory(size)

    def mount(self, host: str, source: Path | str, target: Path | str) -> None:
        """Show `source` in the place of `target` on one host, until the test ends."""
        self.exec(host, "mount", "--bind", source, target)
        self._mounts.append((host, target))

    def restore(self) -> None:
        """Put right everything that was changed since the last time."""
        for host in filter(self.has_power, self._changed_hosts):
            self.thaw(host)
            self._hosts[host].stop_delaying()
            self._hosts[host].cgroup.limit_memory("max")
        for host, target in reversed(self._mounts):
            if self.has_power(host):
                self.exec(host, "umount", "--lazy", target, check=False)
        if self._is_cut:
            self.heal()
        for host in self._changed_hosts:
            if not self.has_power(host):
                self.boot(host)
        self._changed_hosts.clear()
        self._mounts.clear()

    # -- looking ------------------------------------------------------------------------------

    def has_power(self, host: str) -> bool:
        """Return whether a host runs, or is at least frozen."""
        return self._hosts[host].has_power()

    def pids(self, host: str) -> list[int]:
        """Return this machine's pids of a host's processes, without its init and its sshd."""
        return [process.pid for process in self._find_processes(host)]

    def list_all_pids(self) -> set[int]:
        return {pid for host in self.names for pid in self.pids(host)}

    def processes(self, host: str) -> list[str]:
        """Return the command lines of the same processes."""
        return [process.command for process in self._find_processes(host)]

    def _find_processes(self, host: str) -> Iterator[processes.Process]:
        for pid in self._hosts[host].cgroup.list_pids():
            process = processes.look_at(pid)
            if process is not None and not process.command.startswith(_SYSTEM_PROCESSES):
                yield process

    def path(self, host: str, path: Path | str) -> Path:
        """Return the path by which a test reaches a file of a host, in its /tmp for example."""
        return self._hosts[host].locate(path)

    def list_job_folders(self) -> set[Path]:
        """Return the folders in which jobs keep their sockets, on all hosts."""
        return {
            folder for host in self.names for folder in self.path(host, "/tmp").glob("runtime-*/*")
        }

    def assert_empty(self, within: float = 5.0) -> None:
        """Fail unless all hosts are without processes of ours `within` seconds from now."""
        deadline = time.monotonic() + within
        while True:
            left = {host: self.processes(host) for host in self.names}
            if not any(left.values()):
                return
            assert time.monotonic() < deadline, f"left on hosts: {left}"
            time.sleep(0.02)


def _make_environment(host: str, added: Mapping[str, str]) -> dict[str, str]:
    env = {k: v for k, v in os.environ.items() if not k.startswith(("RUNTIME_", "PET_"))}
    for name in select_variables(env, VariableKind.SECRET):
        del env[name]  # Each launch would name the secrets of whoever runs the tests.
    env.update(PYTHONPATH=str(ROOT), HOSTNAME=host, AWS_EC2_METADATA_DISABLED="true")
    env.update(added)
    return env


@contextmanager
def make_testbed(
    scratch: Path, count: int = _COUNT, mounts: Collection[Path] = ()
) -> Iterator[Hosts]:
    """Build `count` hosts that share the folder `scratch`, and remove them afterwards.

    `mounts` are the file systems that are mounted within `scratch`.
    """
    need_root()
    for program, package in _PACKAGES.items():
        need(shutil.which(program), package)
    shared = [ROOT, scratch, *mounts]
    # A virtual environment links to the Python from which it was made.
    for prefix in sorted({sys.prefix, sys.base_prefix}):
        if prefix.startswith(("/tmp/", "/var/tmp/")):
            shared.append(Path(prefix))
    rack = Rack(f"testbed-{os.getpid()}-{count}", count, shared)
    try:
        rack.build()
        yield Hosts(rack)
    finally:
        rack.remove()


@pytest.fixture(scope="session")
def testbed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Hosts]:
    """Provide the hosts of this test process, without putting anything right between tests."""
    with make_testbed(tmp_path_factory.getbasetemp()) as hosts:
        yield hosts


@pytest.fixture
def hosts(testbed: Hosts, request: pytest.FixtureRequest) -> Iterator[Hosts]:
    """Provide the hosts as they were when the test run began."""
    testbed.env = {"RUNTIME_COORDINATOR_HEARTBEAT_TIMEOUT_MS": str(LONG_HEARTBEAT_TIMEOUT_S * 1000)}
    before = testbed.list_all_pids()
    folders_before = {folder.name for folder in testbed.list_job_folders()}
    yield testbed
    # Processes of a failed test would make the next tests fail too, and its own second run.
    if request.node.stash.get(HAS_FAILED, False):
        testbed.kill_all(besides=before)
    unfinished = testbed.kill_unfinished(besides=before)
    testbed.restore()
    # A host that loses its power keeps its job's folder, and a later test would be blamed for it.
    # Names are compared, since the path to a host's files changes when the host boots again.
    for folder in testbed.list_job_folders():
        if folder.name not in folders_before:
            remove_job_dir(str(folder))
    assert not unfinished, "the test left these running"


@pytest.fixture
def own_homes(hosts: Hosts, tmp_path: Path) -> Iterator[None]:
    """Give each host a home of its own, for logins too."""
    passwd = tmp_path / "passwd"
    passwd.write_text(Path("/etc/passwd").read_text().replace(":/root:", f":{OWN_HOME}:"))
    for host in hosts.names:
        hosts.exec(host, "mkdir", OWN_HOME)
        hosts.mount(host, passwd, "/etc/passwd")
    yield
    hosts.restore()
    for host in hosts.names:
        hosts.exec(host, "rm", "-rf", OWN_HOME)
