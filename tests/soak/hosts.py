"""The hosts of a soak, with their homes, clocks and checkpoint folder, and the commands on them."""

import pwd
import shlex
import subprocess
import sys
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import psutil

from tests.soak.job import SAMPLES
from tests.soak.records import FOLDER_VARIABLE
from tests.support.hosts import make_testbed
from tests.support.job import ROOT
from tests.support.slowness import SlowDisk
from tests.support.testbed import clocks

LAUNCHING_HOST = "host6"
ALL_HOSTS = [f"host{number}" for number in range(1, 7)]
JOB_NAME = "soak"


class Site:
    """Six test hosts. The job runs on some of the first five, and is launched from the sixth."""

    def __init__(self, folder, hosts, has_shared_home):
        self.folder = folder
        self.hosts = hosts
        self.python = folder / "python"
        """Starts Python with the home, the clock and the variables of the host that it runs on."""
        self._has_shared_home = has_shared_home

    def get_home(self, host):
        return self.folder / "homes" / ("shared" if self._has_shared_home else host)

    def get_disk(self, host):
        """Return what sets the speed at which a host writes checkpoints."""
        return SlowDisk(self.folder / "speeds" / host)

    def prepare(self, variables):
        """Write what all hosts need. `variables` are set for every process of the job."""
        for name in ("records", "logs", "clocks", "speeds", "passwd"):
            (self.folder / name).mkdir()
        (self.folder / "numbers.jsonl").write_text("".join(f"{n}\n" for n in range(SAMPLES)))
        self._write_python(variables)

        root_home = pwd.getpwuid(0).pw_dir
        accounts = Path("/etc/passwd").read_text()
        for host in ALL_HOSTS:
            own_accounts = accounts.replace(f":{root_home}:", f":{self.get_home(host)}:")
            (self.folder / "passwd" / host).write_text(own_accounts)
            self._mount_accounts(host)

    def _write_python(self, variables):
        library = clocks.build_library(self.folder)
        fixed = {
            FOLDER_VARIABLE: self.folder,
            "PYTHONPATH": f"{ROOT}:{SlowDisk.SITE_FOLDER}",
            "OMP_NUM_THREADS": 1,
            **variables,
        }
        lines = ["#!/bin/sh", "unset RUNTIME_TMPDIR XDG_CACHE_HOME"]
        lines += [f"export {name}={shlex.quote(str(value))}" for name, value in fixed.items()]
        lines.append("read -r host < /etc/hostname")
        by_host = {
            "HOME": self.get_home("$host"),
            SlowDisk.SPEED_FILE_VARIABLE: self.get_disk("$host").speed_file,
            **clocks.make_environment(library, self.folder / "clocks" / "$host"),
        }
        lines += [f'export {name}="{value}"' for name, value in by_host.items()]
        lines.append(f'exec {shlex.quote(sys.executable)} "$@"')
        self.python.write_text("\n".join(lines) + "\n")
        self.python.chmod(0o755)

    def _mount_accounts(self, host):
        """Give logins by ssh the soak's home, and not the machine's."""
        self.hosts.exec(host, "mount", "--bind", self.folder / "passwd" / host, "/etc/passwd")

    def boot(self, host):
        self.hosts.boot(host)
        self._mount_accounts(host)

    def run_python(self, *words):
        """Run Python on the launching host, and return the finished process."""
        options = {"check": False, "timeout": 180, "cwd": self.folder}
        return self.hosts.exec(LAUNCHING_HOST, self.python, *words, **options)

    def run_command(self, *words):
        """Run `peer-runtime` on the launching host, and return the finished process."""
        return self.run_python("-m", "runtime", *words)

    def start_command(self, host, words, log):
        """Start `peer-runtime` on a host, with its output in the file `log`."""
        with open(log, "w") as output:
            options = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
            command = [self.python, "-m", "runtime", *words]
            return self.hosts.popen(host, *command, cwd=self.folder, **options)

    def list_processes(self, host):
        """Return the Python processes of a host, as the machine sees them."""
        if not self.hosts.has_power(host):
            return []
        found = []
        for pid in self.hosts.pids(host):
            with suppress(psutil.NoSuchProcess):
                process = psutil.Process(pid)
                command = " ".join(process.cmdline())
                is_testbed = command.startswith("sshd") or "enter.py" in command
                if command and not is_testbed:
                    found.append((process, command))
        return found

    def find_agent(self, host):
        """Return the agent of a host, or None."""
        # The guard, the agent, the fork server and the workers all have one command line, and
        # each of them is the child of the one before.
        parents = {}
        for process, command in self.list_processes(host):
            with suppress(psutil.NoSuchProcess):
                if "runtime.agent.process" in command and not command.startswith(
                    ("ssh", "/bin/sh")
                ):
                    parents[process] = process.ppid()
        pids = {process.pid for process in parents}
        guards = {process.pid for process, parent in parents.items() if parent not in pids}
        return next((process for process, parent in parents.items() if parent in guards), None)


@contextmanager
def _mount_small_disk(folder):
    """Put a file system at `folder` that a fault can fill at once."""
    folder.mkdir(parents=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=24m,mode=700", "soak", folder], check=True)
    try:
        yield folder
    finally:
        # Keep the files, since they tell what went wrong.
        kept = folder.with_name(f"{folder.name}.kept")
        subprocess.run(["cp", "-a", folder, kept], check=False)
        subprocess.run(["umount", "--lazy", folder], check=True)


@contextmanager
def make_site(folder, has_shared_home, variables):
    """Build the hosts of a soak in the empty `folder`, and remove them afterwards."""
    homes = ["shared"] if has_shared_home else ALL_HOSTS
    disks = [folder / "steps", *(folder / "homes" / name for name in homes)]
    with ExitStack() as stack:
        for disk in disks:
            stack.enter_context(_mount_small_disk(disk))
        hosts = stack.enter_context(make_testbed(folder, len(ALL_HOSTS), disks))
        stack.callback(hosts.kill_unfinished, besides=())
        site = Site(folder, hosts, has_shared_home)
        site.prepare(variables)
        yield site
