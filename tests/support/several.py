"""A launch on several agents of this machine that pretend to be hosts: `-m tests.support.several`.

PRETENDED_HOSTS is "name:slots,…", and "name:slots:role" keeps a host for a role. Each has an
address of its own in 127.0.0.0/8 and a folder of its own. All but ssh is as between hosts: TCP,
keys, one agent each.
"""

from __future__ import annotations

import os
import sys

from runtime import launch
from runtime.launcher import host_selection, prepare
from runtime.launcher.connections import addresses, dial
from runtime.plan.plan import Host


async def _choose(links, *_) -> addresses.ChosenAddresses:
    own = {link.host.name: f"127.0.0.{n}" for n, link in enumerate(links, 2)}
    # Whoever connects from this machine comes from 127.0.0.1, wherever it goes.
    return addresses.ChosenAddresses(own, dict.fromkeys(own, "lo"), ("127.0.0.1", *own.values()))


def _parse_host(word: str) -> Host:
    name, slots, *role = word.split(":")
    return Host(name, int(slots), role=role[0] if role else None)


def pretend_hosts(text: str) -> None:
    """Have the jobs that this process launches run on the hosts that `text` describes."""
    hosts = tuple(map(_parse_host, text.split(",")))
    host_selection.list_named_hosts = lambda *_: hosts
    prepare.list_named_hosts = lambda *_: hosts
    dial.handshake.find_mismatches = lambda *_: []  # they are all one machine
    addresses.choose_addresses = _choose


if __name__ == "__main__":
    pretend_hosts(os.environ["PRETENDED_HOSTS"])
    launch.run_and_exit(["--hosts=pretended", "--arena=0", *sys.argv[1:]])
