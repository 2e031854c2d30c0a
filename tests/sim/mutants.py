"""List control planes with one thing wrong. A simulator that misses these is worth nothing.

Each mutant is a function, a piece of its source, and what takes the place of that piece.
"""

from __future__ import annotations

import inspect
import textwrap
from typing import Any

from runtime.control.barrier import Barrier
from runtime.control.directory import NameDirectory
from runtime.control.kv import KvStore
from runtime.control.master import Master
from runtime.control.membership import job_end, pending, reconcile, stop_order
from runtime.control.membership.recovery import bad_hosts, evictions, host_loss, partners, restart
from runtime.control.membership.recovery.obstacles import find_obstacle
from runtime.control.membership.scheduling import placement, room
from runtime.control.membership.state import JobState
from runtime.control.membership.state_machine import Membership
from runtime.control.plane import ControlPlane


def mutated(function: Any, old: str, new: str) -> Any:
    """Return the code of `function` with `old` replaced by `new`."""
    source = textwrap.dedent(inspect.getsource(function))
    namespace = {}
    assert old in source, f"{function.__qualname__} no longer has {old!r}: update its mutant"
    exec(source.replace(old, new), function.__globals__, namespace)
    return namespace[function.__name__].__code__


MUTANTS = {
    "barrier counts who withdrew": (Barrier.cancel, "self._withdraw_arrival(call)", "pass"),
    "barrier counts the dead": (Barrier.handle_loss, "self._withdraw_arrival(call)", "pass"),
    "barrier lets go too early": (Barrier._release_if_complete, "scope)):", "scope)) - 1:"),
    "barrier waits for who is gone": (Barrier.handle_event, "if event.gone", "if False"),
    "barrier waits for who is removed": (Barrier._remove_member, "list(self._arrivals)", "()"),
    "barrier loses waits in a dump": (Barrier.load, 'state["arrived"]', "()"),
    "kv ignores conditions": (KvStore._check_version, "expected != actual", "False"),
    "kv uses a version twice": (KvStore._put_key, "+= 1", "= 1"),
    "kv tells nobody of an expiry": (KvStore.tick, "in expired]", "in ()]"),
    "directory keeps names of the dead": (NameDirectory.handle_loss, "== peer", "== 0"),
    "directory gives a name away": (NameDirectory._register_name, "if has_other_owner", "if False"),
    "plane forgets answers": (ControlPlane._record_outcome, "client.outcomes[call.id]", "_"),
    "plane tells no machine of the dead": (ControlPlane._publish_event, "ProcessLost()", "None"),
    "master gives no host up": (Master._track_membership_event, "AgentJoined()", "None"),
    "master ignores heartbeats": (Master._answer_own_request, "if call.client", "if None"),
    "master wakes one question only": (
        Master._react_to_entry_effects,
        "(topic, ()))",
        "(topic, ()))[:1]",
    ),
    "a new master gives no leases": (Master.take_over, "last_contact_times.get(agent, now)", "0.0"),
    "a dump forgets requests": (Membership.load, "(state, ", '(state | {"waiting_requests": []}, '),
    "an agent is not told to stop": (JobState.ask_to_stop, "self.wake_agent(actor.node)", "pass"),
    "a new role reuses process names": (
        JobState.set_incarnation,
        "self.roles[actor.role].added",
        "0",
    ),
    "the port is told to nobody": (
        Membership._set_rendezvous_port,
        "self._job.wake_agents_of(role)",
        "pass",
    ),
    "the budget is forgotten": (restart._charge_restart_budget, "leader.restarts += 1", "pass"),
    "a lost host uses up a restart": (restart._restart_if_allowed, "actor.displaced", "False"),
    "a gang fails before a loss is known": (restart._stop_gang, "> 1", "> 99"),
    "a gang does not wait for its ranks": (
        find_obstacle,
        "any(actor.desired for actor in actors)",
        "actors[0].desired",
    ),
    "one failure restarts all": (restart.handle_exit, '== "gang"', '!= ""'),
    "never is restarted": (restart.handle_exit, '== "never"', "is None"),
    "answers earn nothing": (restart.handle_exit, "death.has_answered", "False"),
    "answers lift the user's max": (restart.handle_exit, "role.earns_restarts", "True"),
    "a partner is not restarted": (partners._include_in_restart, "has_finished and ", ""),
    "a role starts beside its old partner": (
        partners.stop_partners_of_restarting_roles,
        "member.has_processes",
        "False",
    ),
    "a lost host is ignored": (
        host_loss.lose_workers,
        "job.list_actors_on_node(role, number)",
        "()",
    ),
    "a worker starts on a lost host": (
        find_obstacle,
        "any(map(job.is_unplaced, pending))",
        "False",
    ),
    "the job ends before its workers": (
        job_end.end_job_if_workers_are_gone,
        "role.has_processes",
        "False",
    ),
    "the first driver ends the job": (job_end._has_unfinished_actors, "any(actor", "all(actor"),
    "an added service ends the job": (restart._fail_job_or_role, "not role.added", "True"),
    "a role is forgotten while it runs": (
        reconcile._forget_removed_roles,
        "not role.has_processes",
        "True",
    ),
    "spares are not used": (
        placement._map_devices_onto_node,
        'node.state != "up"',
        'node.replaces >= 0 or node.state != "up"',
    ),
    "new roles take spares": (room.find_usable_nodes, "not node.spare", "True"),
    "a move overbooks a device": (
        placement._map_devices_onto_node,
        "<= free_shares[device]",
        "<= 9",
    ),
    "an addition overbooks a device": (
        placement._compute_host_capacities,
        "free.hosts[number].devices",
        "{}",
    ),
    "a role takes reserved devices": (
        room.FreeRoom.__init__,
        "bundle.node is not None",
        "False",
    ),
    "a group gives its devices up with its cluster": (
        room.FreeRoom.__init__,
        "role.reservation not in job.reservations",
        "not role.reservation",
    ),
    "a reservation outlives its owner": (
        JobState.drop_possessions,
        "reservation.owner == peer",
        "False",
    ),
    "a group outlives its cluster": (
        reconcile._remove_orphaned_groups,
        "not role.removing",
        "False",
    ),
    "a group waits for a host": (restart._wait_for_host, "if role.reservation:", "if False:"),
    "a move splits a group": (
        placement._split_into_movable_units,
        "// job.roles[actor.role].per_group",
        "",
    ),
    "a role shrinks below its minimum": (placement.resize_role, ">= fewest_hosts", ">= 1"),
    "a role does not shrink": (placement.resize_role, ">= fewest_hosts", ">= 99"),
    "a role grows past its maximum": (placement.resize_role, ">= most_hosts", ">= 99"),
    "an unfit host ends the job": (
        bad_hosts.is_late_host_on_trial,
        "arrival_time is not None",
        "False",
    ),
    "a rank stays on a failing host": (
        bad_hosts.count_failures_on_failing_host,
        "+ _EXCESS_FAILURES_TO_BLAME_HOST",
        "+ 99",
    ),
    "a partner moves while it runs": (
        evictions.move_ranks_off_failing_hosts,
        "if running:",
        "if False:",
    ),
    "all are stopped at once": (stop_order.stop_drivers, "role.drives", "True"),
    "who serves waits out the time": (
        stop_order.stop_remaining_workers_if_unneeded,
        "_has_working_driver(job)",
        "True",
    ),
    "a cluster is not tried again": (pending.place_what_fits, "for key in keys:", "for key in ():"),
    "requests are not tried again": (
        pending._retry_waiting_requests,
        "earlier_requests = job.waiting_requests",
        "return",
    ),
}

PROMISING_SEEDS = {
    "barrier waits for who is removed": 165,
    "kv tells nobody of an expiry": 520,
    "master gives no host up": 28,
    "master wakes one question only": 21,
    "a dump forgets requests": 176,
    "the budget is forgotten": 42,
    "never is restarted": 33,
    "a worker starts on a lost host": 90,
    "spares are not used": 65,
    "a role takes reserved devices": 36,
    "a group gives its devices up with its cluster": 21,
    "a group waits for a host": 90,
    "a move splits a group": 644,
    "who serves waits out the time": 77,
    "requests are not tried again": 159,
}
"""The schedule to try first, for mutants that few schedules find. An outdated one only costs time.
"""
