"""Build hosts out of Linux namespaces, and break their power or their network.

The hosts hang on a bridge that has a network namespace of its own. So the machine gets no new
interface or rule, and no packet of a host can leave the machine.

`python -m tests.support.testbed.rack STATE_FOLDER...` removes what a killed test run has left.
"""

import ctypes
import shlex
import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from tests.support.testbed import ssh
from tests.support.testbed.cgroups import ControlGroup
from tests.support.testbed.waiting import wait_for

HERE = Path(__file__).resolve().parent
# Not in /tmp or /run, because all hosts must see it.
STATE_ROOT = Path("/var/lib")
NETWORK = "10.88.0"
PR_SET_CHILD_SUBREAPER = 36


def run(*command: object) -> str:
    """Run a command on the machine itself, and return its output."""
    words = [str(word) for word in command]
    done = subprocess.run(words, text=True, capture_output=True, timeout=60)
    if done.returncode != 0:
        raise RuntimeError(f"{shlex.join(words)}: exit {done.returncode}: {done.stderr}")
    return done.stdout


def _remove_namespace(name: str) -> None:
    if Path("/run/netns", name).exists():
        run("ip", "netns", "delete", name)


class Host:
    """One host, with its own address, name, pids, sshd, /tmp, /run and /dev/shm."""

    def __init__(self, rack: "Rack", number: int) -> None:
        self.name = f"host{number}"
        self.address = f"{NETWORK}.{number}"
        self._rack = rack
        self._folder = rack.state / self.name
        self._namespace = f"{rack.name}-{self.name}"
        # The same after each boot, or the other hosts would send to a stale address for a while.
        self._mac_address = f"02:74:62:00:00:{number:02x}"
        self.cgroup = ControlGroup(self._namespace)
        self._netem_cgroup = ControlGroup(f"{self._namespace}-netem")

    def has_power(self) -> bool:
        return self.cgroup.exists()

    def locate(self, path: Path | str) -> Path:
        """Return the path by which the machine reaches a file of this host."""
        return Path(f"/proc/{self._read_pid()}/root") / str(path).lstrip("/")

    def wrap(self, command: Sequence[object]) -> list[str]:
        """Return the command line that runs `command` on this host."""
        enter = [sys.executable, "-I", "-S", HERE / "enter.py", self._read_pid()]
        return [str(word) for word in (*enter, *self.cgroup.folders, "--", *command)]

    def _read_pid(self) -> int:
        return int((self._folder / "pid").read_text())

    # -- power --------------------------------------------------------------------------------

    def power_on(self) -> None:
        """Begin to boot. `wait_until_booted` waits for the end of it."""
        self._folder.mkdir(exist_ok=True)
        self._plug_in()
        boot = ["/bin/sh", "-e", HERE / "boot.sh", self._rack.state, self.name, *self._rack.shared]
        unshare = ["unshare", "--pid", "--mount", "--uts", "--ipc"]
        self._start_daemon(self.cgroup, boot, "boot.log", through=unshare)

    def wait_until_booted(self) -> None:
        wait_for(self._has_booted, f"{self.name} to boot")
        wait_for(self._is_link_up, f"the network of {self.name}")

    def power_off(self) -> None:
        """Lose power. The cable goes first, so that peers get no FIN or RST, only silence."""
        if f" {self.name}@" in self._rack.list_ports():
            run("ip", "-n", self._rack.switch, "link", "delete", self.name)
        self.cgroup.destroy()
        self._netem_cgroup.destroy()
        _remove_namespace(self._namespace)
        for name in ("pid", "sshd.pid"):
            (self._folder / name).unlink(missing_ok=True)

    def _plug_in(self) -> None:
        on_switch = ["ip", "-n", self._rack.switch]
        on_host = ["ip", "-n", self._namespace]
        host_end = ["name", "eth0", "address", self._mac_address, "netns", self._namespace]
        run("ip", "netns", "add", self._namespace)
        run(*on_switch, "link", "add", self.name, "type", "veth", "peer", *host_end)
        run(*on_switch, "link", "set", self.name, "master", "br0", "up")
        run(*on_host, "address", "add", f"{self.address}/24", "dev", "eth0")
        run(*on_host, "link", "set", "lo", "up")
        run(*on_host, "link", "set", "eth0", "up")

    def _has_booted(self) -> bool:
        if not self.cgroup.list_pids():
            log = (self._folder / "boot.log").read_text()
            raise RuntimeError(f"{self.name} did not boot: {log}")
        # sshd writes this file when it listens.
        return (self._folder / "sshd.pid").exists()

    def _is_link_up(self) -> bool:
        port = run("ip", "-n", self._rack.switch, "-details", "link", "show", self.name)
        interface = run("ip", "-n", self._namespace, "link", "show", "eth0")
        return "state forwarding" in port and "state UP" in interface

    def _start_daemon(
        self,
        cgroup: ControlGroup,
        command: Sequence[object],
        log_name: str,
        through: Sequence[str] = (),
    ) -> None:
        """Start a process in this host's network that is not a child of this process."""
        # An earlier test may have made this process a subreaper, which would adopt the daemon.
        ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)
        cgroup.create()
        words = ["nsenter", f"--net=/run/netns/{self._namespace}", *through, "setsid", "--fork"]
        words += [str(word) for word in command]
        script = [f"echo 0 > {folder}/cgroup.procs" for folder in cgroup.folders]
        script.append(f"exec {shlex.join(words)}")
        with open(self._folder / log_name, "w") as log:
            subprocess.run(
                ["sh", "-ec", "\n".join(script)],
                cwd="/",
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                check=True,
            )

    # -- network faults -----------------------------------------------------------------------

    def drop_packets_from(self, other: "Host") -> None:
        self._run_iptables("-t", "raw", "-A", "PREROUTING", "-s", other.address, "-j", "DROP")

    def stop_dropping(self) -> None:
        self._run_iptables("-t", "raw", "-F")

    def start_delaying(self, delay_ms: float, jitter_ms: float, loss_percent: float) -> None:
        """Delay and lose what this host receives.

        Packets held at the sender would count against its TCP queue and throttle it.
        """
        self.stop_delaying()
        netem = [sys.executable, "-I", HERE / "netem.py", delay_ms, jitter_ms, loss_percent]
        self._start_daemon(self._netem_cgroup, netem, "netem.log")
        log = self._folder / "netem.log"
        wait_for(lambda: "ready" in log.read_text(), f"'ready' in {log}")
        to_queue = ["-j", "NFQUEUE", "--queue-num", "0", "--queue-bypass"]
        self._run_iptables("-t", "mangle", "-A", "PREROUTING", "-i", "eth0", *to_queue)

    def stop_delaying(self) -> None:
        if self._netem_cgroup.exists():
            self._run_iptables("-t", "mangle", "-F")
            self._netem_cgroup.destroy()

    def _run_iptables(self, *arguments: str) -> None:
        run("ip", "netns", "exec", self._namespace, "iptables", "--wait", *arguments)


class Rack:
    """The hosts "host1", "host2" and so on, on one switch.

    They see the machine's files. Of its /tmp they see only the `shared` folders.
    """

    def __init__(self, name: str, count: int, shared: Sequence[Path] = ()) -> None:
        self.name = name
        self.state = STATE_ROOT / name
        self.switch = f"{name}-switch"
        self.shared = [folder.resolve(strict=True) for folder in shared]
        hosts = [Host(self, number) for number in range(1, count + 1)]
        self.hosts = {host.name: host for host in hosts}

    def build(self) -> None:
        self.remove()  # a killed test run may have had the same name
        self.state.mkdir(mode=0o755)
        lines = ["127.0.0.1 localhost", "::1 localhost ip6-localhost ip6-loopback"]
        lines += [f"{host.address} {host.name}" for host in self.hosts.values()]
        (self.state / "hosts").write_text("\n".join(lines) + "\n")
        ssh.write_keys_and_settings(self.state, NETWORK)

        run("ip", "netns", "add", self.switch)
        run("ip", "-n", self.switch, "link", "add", "br0", "up", "type", "bridge")
        for host in self.hosts.values():
            host.power_on()
        for host in self.hosts.values():
            host.wait_until_booted()

    def remove(self) -> None:
        """Remove every trace, also of a rack that was only half built."""
        for host in self.hosts.values():
            host.power_off()
        _remove_namespace(self.switch)
        shutil.rmtree(self.state, ignore_errors=True)

    def list_ports(self) -> str:
        """Return what `ip link` says of the switch, or nothing if there is no switch."""
        if not Path("/run/netns", self.switch).exists():
            return ""
        return run("ip", "-n", self.switch, "link", "show")


if __name__ == "__main__":
    for state in map(Path, sys.argv[1:]):
        host_lines = (state / "hosts").read_text().count(NETWORK)
        Rack(state.name, host_lines).remove()
