"""Decide which changes of a program's variables reach the workers of the roles that it adds.

The changes travel whole, and each agent selects those for its host. A worker can then pass all of
them on to the roles that it adds on other hosts.
"""

from __future__ import annotations

import socket

from runtime.base.user_program.start_variables import HostAddress, PassedChanges
from runtime.plan.devices import MASK_VARIABLE
from runtime.plan.hostinfo import list_interfaces
from runtime.plan.worker_env import UNINHERITED_VARIABLES

_VARIABLES_NOT_PASSED_ON = UNINHERITED_VARIABLES | {MASK_VARIABLE}
"""These describe the process that adds a role, and would be wrong in the role's workers."""
_OWN_ADDRESS_VARIABLES = ("VLLM_HOST_IP", "SGLANG_HOST_IP")
"""An engine listens on this address. Similar names, such as HEAD_HOST_IP, may be for all hosts."""


def keep_addresses_on_host(changes: PassedChanges, host: str) -> PassedChanges:
    """Return `changes`, with each engine's address limited to `host` if it is this machine's own.

    A worker on another host could not listen on that address. Other values, such as 0.0.0.0 or the
    address of a server, mean the same on every host and still reach all of them.
    """
    limited_changes = dict(changes)
    for name in _OWN_ADDRESS_VARIABLES:
        value = changes.get(name)
        if isinstance(value, str) and _is_own_address(value):
            limited_changes[name] = HostAddress(value, host)
    return limited_changes


def _is_own_address(value: str) -> bool:
    return value == socket.gethostname() or any(value == own for _, own in list_interfaces())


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
