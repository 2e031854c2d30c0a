"""Declare what the control plane tells the monitor about a role.

Every worker that makes a call imports this module, so it must stay light.
"""

from __future__ import annotations

from runtime.base.messages import Payload


class RoleState(Payload):
    """What the control plane knows about a role, and its workers' activity does not show."""

    only_serves: bool = False
    """Whether the role is known to do nothing but answer calls."""
    is_driver: bool = True
    """Whether the job lasts until the role has returned."""
    is_restarting: bool = False
    """Whether the role is being restarted as a whole, or is being removed."""
    returned: frozenset[str] = frozenset()
    """The workers whose program has ended. Their process may stay to serve others, or to exit."""
    has_restarts_left: bool = False
    is_elastic: bool = False
