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
_OWN_ADDRESS_VARIABLE = "VLLM_HOST_IP"
"""vLLM listens on this address. Similar names, such as HEAD_HOST_IP, may be meant for all hosts."""


def keep_addresses_on_host(changes: PassedChanges, host: str) -> PassedChanges:
    """Return `changes`, with vLLM's address limited to `host` if it is this machine's own.

    A worker on another host could not listen on that address. Other values, such as 0.0.0.0 or the
    address of a server, mean the same on every host and still reach all of them.
    """
    value = changes.get(_OWN_ADDRESS_VARIABLE)
    if not isinstance(value, str):
        return changes
    own_addresses = {socket.gethostname(), *(address for _, address in list_interfaces())}
    if value not in own_addresses:
        return changes
    return {**changes, _OWN_ADDRESS_VARIABLE: HostAddress(value, host)}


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
