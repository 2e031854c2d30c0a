"""Answer the questions that frameworks put to Ray's inner modules."""

from __future__ import annotations

from typing import Any

from runtime.api.temporary_roles import list_roles
from runtime.as_ray import session
from runtime.as_ray.actor_id import ActorId
from runtime.base import held_values

_RAY_STATE_BY_STATE = {"pending": "PENDING_CREATION", "placed": "ALIVE", "restarting": "RESTARTING"}


def get_actor_state(id: str, **request_options: Any) -> dict[str, Any]:
    """Describe the actor with this id. One that the job does not have counts as dead.

    The `request_options` say how Ray is to reach its dashboard, and have no effect.
    """
    job_id = session.ensure_started().job_id
    for role in list_roles():
        if ActorId(job_id, role.name).hex() == id:
            state = _RAY_STATE_BY_STATE[role.state]
            return {"actor_id": id, "state": state, "name": role.alias or ""}
    return {"actor_id": id, "state": "DEAD", "name": ""}


def memory_summary(*args: Any, **layout_options: Any) -> str:
    """Say how much memory the values of this process take."""
    held_mib = held_values.count_bytes() / 2**20
    return (
        f"This process holds {held_mib:.1f} MiB of values. There is no object store: "
        "`peer-runtime status` shows what the other processes hold.\n"
    )


class GcsClient:
    """Stands for the connection to Ray's control store, of which programs read the address."""

    @property
    def address(self) -> str:
        """Return the address for `ray.init` in another program, which is the job's id."""
        return session.ensure_started().job_id


class GlobalWorker:
    """Stands for `ray._private.worker.global_worker`."""

    gcs_client = GcsClient()

    @property
    def connected(self) -> bool:
        """Return whether `ray.init` has been called."""
        return session.is_initialized()
