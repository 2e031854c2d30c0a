"""This program copies a directory from one test host to others: `sync_program.py DIR HOST…`."""

from __future__ import annotations

import asyncio
import sys

from runtime.launcher.connections.link import HostsFailed
from runtime.launcher.connections.ssh import DialSettings
from runtime.launcher.connections.sync import sync_directory
from runtime.plan.plan import Host

if __name__ == "__main__":
    hosts = [Host(name, local=False) for name in sys.argv[2:]]
    try:
        asyncio.run(
            sync_directory(hosts, sys.argv[1], DialSettings(sys.executable, "/", timeout_s=5))
        )
    except HostsFailed as error:
        print(error)
        sys.exit(error.code)
