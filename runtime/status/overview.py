"""The status of a running job, made of what its control plane and its agents say. Pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from runtime.job import WITNESS
from runtime.status.records import HostStatus, JobRecord, JobStatus, WorkerStatus


def build_job_status(endpoint: JobRecord, job: Mapping[str, Any], now: float) -> JobStatus:
    """`job`: an agent's answer to "status". That is what the control plane says and, under "hosts", each host's
    processes, or why it gave none. `now`: seconds since the epoch."""
    roles = group_workers_by_role(job)
    return JobStatus(
        stage=_stage(job, [w for r in roles.values() for w in r]),
        exit_code=job["code"] if job["stage"] == "ended" else None,
        restarts=job["restarts"],
        roles=roles,
        job_id=endpoint.job_id,
        name=endpoint.name,
        started=endpoint.started,
        since=now - job["since_s"],
        hosts=tuple(_host(job, node) for node in _nodes(job).values()),
        reason=job["reason"],
        log_dir=endpoint.log_dir,
    )


def group_workers_by_role(job: Mapping[str, Any]) -> dict[str, list[WorkerStatus]]:
    """The workers of `job`, which is as for `build_job_status`."""
    quiet = {name: job["quiet_s"].get(node["agent"]) for name, node in _nodes(job).items()}
    answered = {host: said for host, said in job["hosts"].items() if isinstance(said, Mapping)}
    processes = {worker["name"]: worker for said in answered.values() for worker in said["workers"]}
    roles: dict[str, list[WorkerStatus]] = {}
    for member in job["members"]:
        status = _worker(
            {**member, "step": job["steps"].get(member["name"])},
            processes.get(member["name"]),
            quiet.get(member["host"]),
            silent=member["host"] not in answered,
        )
        roles.setdefault(status.role, []).append(status)
    return roles


def _nodes(job: Mapping[str, Any]) -> dict[str, Any]:
    """By host. Of one that was lost and has come back, the newest."""
    return {node["name"]: node for node in job["nodes"]}


def _stage(job: Mapping[str, Any], members: Sequence[WorkerStatus]) -> str:
    stage = job["stage"]
    if stage == "ended":
        return "finished" if job["code"] == 0 else "failed"
    if stage in ("stopping", "finishing"):
        return "stopping"
    first = any(worker.state == "starting" and not worker.restart_count for worker in members)
    return "starting" if stage == "new" or first else "running"


def _worker(
    member: Mapping[str, Any],
    process: Mapping[str, Any] | None,
    quiet_s: float | None,
    silent: bool,
) -> WorkerStatus:
    """`silent`: its host does not answer."""
    state, code = member["state"], member["code"]
    there = process is not None and process["incarnation"] == member["incarnation"]
    if there or (silent and state == "starting"):
        state = "running"  # whether or not it has joined: a script need not know of us
    return WorkerStatus(
        name=member["name"],
        role=member["role"],
        rank=member["rank"],
        host=member["host"],
        pid=process["pid"] if process is not None else None,
        state="starting" if state == "expected" else state,
        exit_code=None if code == -1 else code,
        restart_count=max(0, member["incarnation"]),
        last_heartbeat_s=quiet_s,
        step=(process or {}).get("step", member["step"]),
        stuck_s=None,
        cause=member["cause"],
        metrics=(process or {}).get("metrics", {}),
    )


def _host(job: Mapping[str, Any], node: Mapping[str, Any]) -> HostStatus:
    agent, answer = node["agent"], job["hosts"].get(node["name"])
    status = HostStatus(
        host=node["name"],
        pid=None,
        last_heartbeat_s=job["quiet_s"].get(agent),
        master=agent == job.get("master"),
        voter=agent in job.get("voters", ()),
    )
    if isinstance(answer, Mapping):
        witness = node.get("role") == WITNESS
        return status._replace(
            pid=answer["pid"], spare=node["spare"] and not witness, witness=witness
        )
    absent = f"lost: {node['cause']}" if node["cause"] else "the job has no agent there"
    return status._replace(problem=str(answer or absent))
