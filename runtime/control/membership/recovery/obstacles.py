"""Say why a worker has not started yet. The decision to restart it and the job's status ask here.

Once the master has no obstacle left, the worker's agent may still wait: for the port of rank 0
(`agent/supervision/supervisor.py`), for the orphans of its last attempt to end
(`agent/supervision/orphans.py`), and for its zygote's imports (`processes/starter.py`). A temporary
role that has never had room has no workers yet (`control/membership/pending.py`).
"""

from __future__ import annotations

from collections.abc import Container
from typing import Literal

from runtime.control.membership.records import Actor, Role
from runtime.control.membership.scheduling import placement
from runtime.control.membership.state import JobState

Obstacle = Literal["edit", "host", "stopping", "partners", "servers"]


def find_obstacle(
    job: JobState, role: Role, actors: list[Actor], held_back: Container[str] = ()
) -> Obstacle | None:
    """Return the first thing that these actors of a role wait for, or None if there is none.

        edit      their edited code has failed, and the user is to `restart` them again
        host      their host is lost, and no other has room
        stopping  their last processes have not ended yet
        partners  they are `held_back` for actors that restart or move with them, and still run
        servers   the master has started them, but a role in their `wait_for` is not ready

    A gang starts as a whole, so ask for all of its actors at once.
    """
    pending = [actor for actor in actors if actor.start_pending]
    if not pending:
        awaits_servers = any(actor.awaits_servers and actor.desired == "run" for actor in actors)
        return "servers" if awaits_servers else None
    if role.edit_deadline is not None:
        return "edit"

    if role.restarting:
        # Ask `resize_role`, since an elastic gang may be able to start without its lost hosts.
        lacks_host = not placement.resize_role(job, role)
    else:
        lacks_host = any(map(job.is_unplaced, pending))
    if lacks_host:
        return "host"
    if any(actor.desired for actor in actors):
        return "stopping"
    if any(actor.name in held_back for actor in pending):
        return "partners"
    return None
