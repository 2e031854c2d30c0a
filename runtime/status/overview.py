"""The status of a running job, made of what its control plane and its agents say. Pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from runtime.job import WITNESS
from runtime.status.records import HostStatus, JobEndpoint, JobStatus, WorkerStatus


def job_status(
    endpoint: JobEndpoint, job: Mapping[str, Any], answers: Mapping[str, Any], now: float
) -> JobStatus:
    """One picture of what the control plane says (`job`) and what the agents do (`answers`: by host, its
    processes, or why it gave none). `now`: seconds since the epoch."""
    nodes = {node["name"]: node for node in job["nodes"]}  # of a host that came back, the newest
    quiet = {name: job["quiet_s"].get(node["agent"]) for name, node in nodes.items()}
    roles = workers_by_role({**job, "hosts": answers})
    return JobStatus(
        stage=_stage(job, [w for r in roles.values() for w in r]),
        exit_code=job["code"] if job["stage"] == "ended" else None,
        restarts=job["restarts"],
        roles=roles,
        job_id=endpoint.job_id,
        name=endpoint.name,
        started=endpoint.started,
        since=now - job["since_s"],
        hosts=tuple(
            _host(node, answers.get(name), quiet[name])._replace(
                master=node["agent"] == job.get("master"),
                voter=node["agent"] in job.get("voters", ()),
            )
            for name, node in nodes.items()
        ),
        reason=job["reason"],
        log_dir=endpoint.log_dir,
    )


def workers_by_role(job: Mapping[str, Any]) -> dict[str, list[WorkerStatus]]:
    answers, quiet = (
        job["hosts"],
        {node["name"]: job["quiet_s"].get(node["agent"]) for node in job["nodes"]},
    )
    processes = {
        worker["name"]: worker
        for answer in answers.values()
        if isinstance(answer, Mapping)
        for worker in answer["workers"]
    }
    roles: dict[str, list[WorkerStatus]] = {}
    for member in job["members"]:
        silent = not isinstance(answers.get(member["host"]), Mapping)
        process = processes.get(member["name"])
        status = _worker(
            {**member, "step": job["steps"].get(member["name"])},
            process,
            quiet.get(member["host"]),
            silent,
        )
        roles.setdefault(status.role, []).append(status)
    return roles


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


def _host(node: Mapping[str, Any], answer: Any, quiet_s: float | None) -> HostStatus:
    if isinstance(answer, Mapping):
        return HostStatus(
            node["name"],
            answer["pid"],
            quiet_s,
            spare=node["spare"] and node.get("role") != WITNESS,
            witness=node.get("role") == WITNESS,
        )
    absent = f"lost: {node['cause']}" if node["cause"] else "the job has no agent there"
    return HostStatus(node["name"], None, quiet_s, str(answer or absent))
