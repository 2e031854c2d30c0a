"""Judge whether a failure is the fault of its host, and not of the program.

A host is *unfit* if it came late and cannot even start what has run elsewhere. It is dropped.
A host is *failing* if the same rank fails there again and again. That rank moves to a spare.
These functions only read the job's state. `evictions.py` acts on their judgement.

A host is blamed only on evidence from the others. A failing host stays in the job, since it may
hold the launcher, a voter or other roles, and since the fault may be the program's after all. A
rank leaves such a host only once, so a bug of the program still ends the job within its restarts.
"""

from __future__ import annotations

from runtime.control.failures import Death
from runtime.control.membership.records import Actor, Role
from runtime.control.membership.state import JobState

LATE_HOST_TRIAL_S = 600.0
"""For how many seconds after a late host gets a role's workers, their failure may be blamed on the
host.
"""
_CANNOT_EXECUTE_CODES = (126, 127)
"""The exit codes of a shell for a program that is not executable, or is not found."""
_SETUP_ERRORS = ("ImportError", "ModuleNotFoundError", "FileNotFoundError", "PermissionError")
"""The errors which, before the first step, show that something is missing on a host."""
_EXCESS_FAILURES_TO_BLAME_HOST = 2
"""A host is blamed once a rank has failed this many more times on it than its role has on all
others.
"""


def is_late_host_on_trial(job: JobState, role: Role, number: int) -> bool:
    """Return whether host `number` came after the launch and got `role` so recently that it may
    still prove unfit.
    """
    node = job.nodes[number]
    came_late = node.joined or node.replaces >= 0
    if not came_late or node.has_launcher or node.state != "up":
        return False
    arrival_time = role.arrival_times.get(number)
    return arrival_time is not None and job.now < arrival_time + LATE_HOST_TRIAL_S


def is_death_due_to_unfit_host(job: JobState, actor: Actor, death: Death) -> bool:
    """Return whether an actor has died because its host lacks what the other hosts have."""
    role = job.roles[actor.role]
    if not (is_late_host_on_trial(job, role, actor.node) and _is_setup_failure(death)):
        return False

    # Do not blame this host if a trusted host has just failed in the same way, since the program is
    # then broken. Trust only hosts that have run the role, because a new host may have the name of
    # one that was dropped, and so seem to share its failures.
    trusted_hosts = {
        job.nodes[number].name
        for number in role.arrival_times
        if job.nodes[number].state == "up" and not is_late_host_on_trial(job, role, number)
    }
    for other in job.failures:
        is_recent = job.now < other.job_time + LATE_HOST_TRIAL_S
        is_alike = other.role == role.name and other.category == death.category
        if is_recent and is_alike and other.host in trusted_hosts:
            return False
    return True


def count_failures_on_failing_host(job: JobState, actor: Actor, death: Death) -> int:
    """Return how often an actor has failed on its host, this `death` included.

    Return 0 if the host is not to blame.
    """
    role = job.roles[actor.role]
    hosts_left_behind = {job.nodes[number].name for number in role.failing_nodes}
    failures_here = 1
    failures_elsewhere = 0
    for earlier in role.counted_failures:
        if earlier.host in hosts_left_behind:
            if earlier.actor == actor.name:
                # The actor has been moved once already and still fails, so no host is to blame.
                return 0
        elif earlier.host == actor.host:
            if earlier.actor == actor.name:
                failures_here += 1
        elif earlier.category == death.category:
            failures_elsewhere += 1

    if failures_here < failures_elsewhere + _EXCESS_FAILURES_TO_BLAME_HOST:
        return 0
    return failures_here


def _is_setup_failure(death: Death) -> bool:
    """Return whether a worker has died of something that was missing before it did any work."""
    if death.is_final:
        return True
    if not death.error:
        return death.code in _CANNOT_EXECUTE_CODES
    return death.step is None and death.error.get("type") in _SETUP_ERRORS
