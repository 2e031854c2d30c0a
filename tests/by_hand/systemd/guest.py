"""A guest of qemu with systemd, whose disk keeps what is written to it from boot to boot.

Use it only in network and pid namespaces of its own, as `tox -e systemd` does.
"""

import subprocess
import time
from pathlib import Path

TIMEOUT_S = 600
SSH_PORT = 2222

# An emulated processor is slow. These options spare it work, and keep the kernel from complaining.
KERNEL_OPTIONS = (
    "root=/dev/vda rw console=ttyS0 quiet panic=-1 net.ifnames=0 fsck.mode=skip "
    "mitigations=off nowatchdog no_timer_check cryptomgr.notests init_on_alloc=0 tsc=reliable"
)


class Guest:
    """The guest, which boots from what build.sh has put into the folder `state`."""

    def __init__(self, state: Path) -> None:
        self._state = state.resolve()
        self._emulator: subprocess.Popen[bytes] | None = None

    def boot(self) -> None:
        links = subprocess.check_output(["ip", "-oneline", "link"]).splitlines()
        assert len(links) == 1, "the guest needs an empty network namespace: run `tox -e systemd`"
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        self._emulator = subprocess.Popen(self._build_emulator_command(), stdin=subprocess.DEVNULL)
        self.wait_for("test ! -e /run/nologin")

    def reboot(self) -> None:
        """Shut the guest down as its administrator would, and boot it again."""
        self.start("systemctl poweroff", user="root").communicate(timeout=TIMEOUT_S)
        self._emulator.wait(TIMEOUT_S)
        self.boot()

    def kill(self) -> None:
        """Cut the guest's power."""
        self._emulator.kill()
        self._emulator.wait()

    def start(self, line: str, user: str = "ml", terminal: bool = False) -> subprocess.Popen[str]:
        """Start a command line in a new session of ssh."""
        ssh = ["ssh", "-F/dev/null", f"-i{self._state}/key", f"-p{SSH_PORT}", "-oLogLevel=ERROR"]
        ssh += ["-oStrictHostKeyChecking=no", "-oUserKnownHostsFile=/dev/null"]
        ssh += ["-oConnectTimeout=120", "-oKexAlgorithms=curve25519-sha256"]
        ssh += ["-tt" if terminal else "-T", f"{user}@127.0.0.1"]
        # An emulated processor takes many seconds to start Python.
        patient_line = f"export RUNTIME_CONNECT_TIMEOUT=600; {line}"
        return subprocess.Popen(
            [*ssh, patient_line],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def run(self, line: str, user: str = "ml") -> str:
        """Run a command line, which must succeed, and return all that it prints."""
        ssh = self.start(line, user)
        output, _ = ssh.communicate(timeout=TIMEOUT_S)
        assert ssh.returncode == 0, output
        return output

    def wait_for(self, condition: str) -> None:
        """Wait until ssh reaches the guest, and then until a command line succeeds."""
        deadline = time.monotonic() + TIMEOUT_S
        while True:
            ssh = self.start(f"until {condition}; do sleep 1; done")
            output, _ = ssh.communicate(timeout=TIMEOUT_S)
            if ssh.returncode == 0:
                return
            assert time.monotonic() < deadline, output
            time.sleep(2)

    def _build_emulator_command(self) -> list[str]:
        (kernel,) = self._state.glob("root/boot/vmlinuz-*")
        (initrd,) = self._state.glob("root/boot/initrd.img-*")
        options = {
            "-accel": "tcg,tb-size=1024",
            "-cpu": "Westmere",  # The oldest that numpy runs on.
            "-smp": "2",
            "-m": "4096",
            "-display": "none",
            "-serial": f"file:{self._state}/console",
            "-kernel": str(kernel),
            "-initrd": str(initrd),
            "-append": KERNEL_OPTIONS,
            "-drive": f"file={self._state}/disk.img,if=virtio,format=raw,cache=unsafe",
            "-netdev": f"user,id=net,restrict=on,hostfwd=tcp:127.0.0.1:{SSH_PORT}-10.0.2.15:22",
            "-device": "virtio-net-pci,netdev=net,romfile=",
        }
        command = ["qemu-system-x86_64", "-nodefaults", "-no-reboot"]
        for option, value in options.items():
            command += [option, value]
        return command
