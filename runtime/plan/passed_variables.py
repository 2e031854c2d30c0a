"""Decide which changes of a program's variables reach the workers of the roles that it adds.

The changes travel whole, and each agent selects those for its host. A worker can then pass all of
them on to the roles that it adds on other hosts.
"""

from __future__ import annotations

import socket
from fnmatch import fnmatchcase

from runtime.base.user_program.start_variables import ADDRESS_NAMES, HostAddress, PassedChanges
from runtime.plan.devices import MASK_VARIABLE
from runtime.plan.hostinfo import list_interfaces
from runtime.plan.worker_env import UNINHERITED_VARIABLES

_VARIABLES_NOT_PASSED_ON = UNINHERITED_VARIABLES | {MASK_VARIABLE}
"""These describe the process that adds a role, and would be wrong in the role's workers."""


def keep_addresses_on_host(changes: PassedChanges, host: str) -> PassedChanges:
    """Return `changes`, with this machine's own address limited to `host`, its name in the job.

    A worker on another host could not listen on that address. Other values, such as 0.0.0.0 or the
    address of a server, mean the same on every host and still reach all of them.
    """
    own_addresses = {socket.gethostname(), *(address for _, address in list_interfaces())}
    limited = dict(changes)
    for name, value in changes.items():
        is_address = any(fnmatchcase(name, pattern) for pattern in ADDRESS_NAMES.split())
        if is_address and isinstance(value, str) and value in own_addresses:
            limited[name] = HostAddress(value, host)
    return limited


def select_for_host(changes: PassedChanges, host: str) -> dict[str, str | None]:
    """Return the changes with which the workers on `host` start."""
    selected: dict[str, str | None] = {}
    for name, value in changes.items():
        if name in _VARIABLES_NOT_PASSED_ON:
            continue
        if not isinstance(value, HostAddress):
            selected[name] = value
        elif value.host == host:
            selected[name] = value.value
    return selected
