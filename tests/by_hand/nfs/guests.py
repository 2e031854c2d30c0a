"""Guests of qemu, each with a kernel of its own, whose homes are on the NFS server `login`.

Use them only in network and pid namespaces of their own, as `tox -e nfs` does.
"""

import subprocess
from pathlib import Path

from tests.support.testbed.waiting import wait_for

NUMBERS = {"login": 10, "node1": 11, "node2": 12}
"""The last part of each guest's address. build.sh writes the same into the guests' /etc/hosts."""
BOOT_TIMEOUT_S = 600

# An emulated processor is slow. These options spare it work, and keep the kernel from complaining.
KERNEL_OPTIONS = (
    "root=/dev/vda rw init=/init.sh console=ttyS0 quiet panic=-1 net.ifnames=0 fsck.mode=skip "
    "mitigations=off nowatchdog no_timer_check cryptomgr.notests init_on_alloc=0 tsc=reliable"
)


class Guests:
    """The guests, which boot from what build.sh has put into the folder `state`."""

    def __init__(self, state: Path, nfs_options: str) -> None:
        self._state = state
        self._nfs_options = nfs_options
        self._emulators: dict[str, subprocess.Popen[bytes]] = {}

    def make_network(self) -> None:
        links = subprocess.check_output(["ip", "-oneline", "link"]).splitlines()
        assert len(links) == 1, "the guests need an empty network namespace: run `tox -e nfs`"
        commands = ["link add bridge0 up type bridge", "address add 10.99.0.1/24 dev bridge0"]
        for name in NUMBERS:
            commands += [f"tuntap add {name} mode tap", f"link set {name} master bridge0 up"]
        subprocess.run(["ip", "-batch", "-"], input="\n".join(commands), text=True, check=True)

    def boot(self, *names: str) -> None:
        """Boot guests from a fresh copy of the disk, and wait until ssh reaches them."""
        for name in names:
            self._find_console(name).write_text("")
            command = self._build_emulator_command(name)
            self._emulators[name] = subprocess.Popen(command, stdin=subprocess.DEVNULL)
        wait_for(lambda: all(map(self._is_up, names)), f"{names} to boot", BOOT_TIMEOUT_S)

    def kill(self, name: str) -> None:
        """Cut a guest's power."""
        emulator = self._emulators.pop(name)
        emulator.kill()
        emulator.wait()

    def kill_all(self) -> None:
        for name in list(self._emulators):
            self.kill(name)

    def run(self, name: str, line: str) -> str:
        """Run a command line on a guest as the user `ml`, and return all that it prints."""
        ssh = ["ssh", "-F/dev/null", f"-i{self._state}/key", "-oLogLevel=ERROR"]
        ssh += ["-oStrictHostKeyChecking=no", "-oUserKnownHostsFile=/dev/null"]
        # An emulated processor takes many seconds to start Python.
        patient_line = f"export RUNTIME_CONNECT_TIMEOUT=600; {line}"
        done = subprocess.run(
            [*ssh, f"ml@10.99.0.{NUMBERS[name]}", patient_line],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        assert done.returncode == 0, done.stdout
        return done.stdout

    def _find_console(self, name: str) -> Path:
        return self._state / f"{name}.console"

    def _is_up(self, name: str) -> bool:
        console = self._find_console(name).read_text(errors="replace")
        assert self._emulators[name].poll() is None, console
        return "the guest is up" in console

    def _build_emulator_command(self, name: str) -> list[str]:
        number = NUMBERS[name]
        (kernel,) = self._state.glob("root/boot/vmlinuz-*")
        (initrd,) = self._state.glob("root/boot/initrd.img-*")
        variables = f"name={name} address=10.99.0.{number} nfs_options={self._nfs_options}"
        options = {
            "-accel": "tcg,tb-size=512",
            "-cpu": "Westmere",  # The oldest that numpy's wheels run on.
            "-m": "2048",
            "-display": "none",
            "-serial": f"file:{self._find_console(name)}",
            "-kernel": str(kernel),
            "-initrd": str(initrd),
            "-append": f"{KERNEL_OPTIONS} {variables}",
            "-drive": f"file={self._state}/disk.img,if=virtio,format=raw,snapshot=on",
            "-netdev": f"tap,id=net,ifname={name},script=no,downscript=no",
            "-device": f"virtio-net-pci,netdev=net,mac=52:54:00:00:00:{number},romfile=",
        }
        command = ["qemu-system-x86_64", "-nodefaults", "-no-reboot"]
        for option, value in options.items():
            command += [option, value]
        return command
