"""Launch a job above the mock of CUDA, in a network that has only loopback.

All its workers run on this machine, but each role may stand for a host of its own. NCCL then uses
sockets between the roles, and NVLink within each.
"""

import json
import os
import shutil

from tests.support import shared_memory
from tests.support.job import Job
from tests.support.needs import need


def isolate(command, shm_size=None):
    """Return a command that runs `command` in a network namespace, and keeps its pid.

    With `shm_size`, such as "64m", the command gets an empty /dev/shm of that size. Otherwise it
    keeps that of the test process if that is a private one, in which leftovers fail the test.
    """
    need(shutil.which("unshare"), "unshare, from util-linux")
    need(shutil.which("ip"), "ip, from iproute2")
    unshare = ["unshare", "--net", "--mount"]
    if os.geteuid() != 0:
        unshare.append("--map-root-user")

    steps = ["ip link set lo up"]
    if shm_size is not None or not shared_memory.is_private():
        steps.append(f"mount -t tmpfs -o size={shm_size or '50%'} shm /dev/shm")
    steps.append('exec "$@"')
    return [*unshare, "sh", "-c", " && ".join(steps), "sh", *map(str, command)]


class IsolatedJob(Job):
    """A job whose launcher runs under `isolate`."""

    def __init__(self, options, *, shm_size=None, **settings):
        self._shm_size = shm_size
        super().__init__(options, **settings)

    def _start(self, env, terminal, out_file):
        self.argv = isolate(self.argv, self._shm_size)
        # The machine's name may stand for an address that this network lacks, and gloo would warn.
        env = {"GLOO_SOCKET_IFNAME": "lo"} | env
        return super()._start(env, terminal, out_file)


def describe_role(name, entry, *, host=None, env=None, **settings):
    """Return a role's table for job.toml. By default it has one worker, with a GPU and no restart.

    `host` names the host that the role stands for. NCCL reads that from a variable, and weight sync
    follows once the program has called `own_host.adopt_host_of_nccl`. `settings` are further keys
    of the table, such as `total=2` or `restart={"max": 1}`.
    """
    variables = dict(env or {})
    if host is not None:
        variables["NCCL_HOSTID"] = host
    defaults = {
        "entry": str(entry),
        "preload": ["torch"],
        "resource": {"accelerator": 1},
        "restart": {"max": 0},
        "env": variables,
    }
    lines = [f"{key} = {format_toml(value)}\n" for key, value in (defaults | settings).items()]
    return f"[roles.{name}]\n" + "".join(lines)


def format_toml(value):
    if not isinstance(value, dict):
        return json.dumps(value)
    entries = [f"{key} = {format_toml(item)}" for key, item in value.items()]
    return "{ " + ", ".join(entries) + " }"
