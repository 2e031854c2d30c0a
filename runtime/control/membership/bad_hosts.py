"""Tell when a failure is its host's and not the program's. These functions only read the `JobState`.

A host is *unfit* if it came late and cannot even start what has run elsewhere. It is dropped.
A host is *failing* if the same rank fails there again and again. That rank moves to a spare.
`restart.py` does both.
"""

from __future__ import annotations

from runtime.control.failures import Death
from runtime.control.membership.state import Actor, JobState, Role

TRIAL_S = 600.0
"""A host that came late can be found unfit for so long after it has got a role."""
_CANNOT_EXECUTE = (126, 127)
_ERRORS_OF_SETUP = ("ImportError", "ModuleNotFoundError", "FileNotFoundError", "PermissionError")
_LEAD = 2
"""A rank must have failed so many more times on its host than its role has on all others."""


def is_on_trial(job: JobState, role: Role, number: int) -> bool:
    """Tell whether a node has only just got a role that had been started on other hosts before."""
    node = job.nodes[number]
    came_late = node.joined or node.replaces >= 0
    if not came_late or node.has_launcher or node.state != "up":
        return False
    since = role.moved_in.get(number)
    return since is not None and job.now < since + TRIAL_S


def shows_unfit_host(job: JobState, actor: Actor, death: Death) -> bool:
    """Tell whether an actor has died because its host lacks something that the other hosts have."""
    role = job.roles[actor.role]
    if not (is_on_trial(job, role, actor.node) and _is_of_setup(death)):
        return False
    # If a host that is beyond doubt has just failed in the same way, the program is broken.
    trusted = {
        node.name
        for number, node in enumerate(job.nodes)
        if node.state == "up" and not is_on_trial(job, role, number)
    }
    recent = (other for other in job.failures if job.now < other.job_time + TRIAL_S)
    return not any(
        other.role == role.name and other.host in trusted and other.way == death.way
        for other in recent
    )


def count_failures_on_failing_host(job: JobState, actor: Actor, death: Death) -> int:
    """Return how often an actor has failed on its host, this `death` included.

    Return 0 if the host is not to blame.
    """
    role = job.roles[actor.role]
    left_behind = {job.nodes[number].name for number in role.failing_nodes}
    here = 1
    elsewhere = 0
    for name, host, way in role.first_failures:
        if name == actor.name and host in left_behind:
            return 0  # It has been moved once, and the failure has come along.
        if name == actor.name and host == actor.host:
            here += 1
        elif host != actor.host and host not in left_behind and way == death.way:
            elsewhere += 1
    return here if here >= elsewhere + _LEAD else 0


def _is_of_setup(death: Death) -> bool:
    """Tell whether a worker has died of something that was missing before it did any work."""
    if death.error.get("final"):
        return True
    if not death.error:
        return death.code in _CANNOT_EXECUTE
    return death.step is None and death.error.get("type") in _ERRORS_OF_SETUP
