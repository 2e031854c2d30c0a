"""Run a command in a network that has only loopback, so that an engine can reach no other host."""

import os
from collections.abc import Mapping, Sequence
from typing import NoReturn


def exec_on_loopback(command: Sequence[str], env: Mapping[str, str]) -> NoReturn:
    """Replace this process by `command`. That needs `unshare` and `ip`."""
    unshare = ["unshare", "--net"] if os.getuid() == 0 else ["unshare", "--net", "--map-root-user"]
    with_loopback = ["sh", "-c", 'ip link set lo up && exec "$@"', "sh"]
    os.execvpe("unshare", [*unshare, *with_loopback, *command], env)
