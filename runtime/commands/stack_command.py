"""Implement the command `stack`, which shows what each worker of a running job is executing."""

from __future__ import annotations

import json
from argparse import Namespace
from collections.abc import Sequence

from runtime.base.text.phrases import fold_names
from runtime.commands import commands
from runtime.diagnosis.looks import JobLook
from runtime.diagnosis.stacks import convert_stacks_to_json, format_stacks
from runtime.errors import Closed, MisuseError
from runtime.job.role_names import is_name_of_role
from runtime.launcher.admin import job_client
from runtime.status.records import JobRecord, JobStatus
from runtime.status.report import get_own_command


async def show_stacks(arguments: Namespace) -> int:
    """Print the stacks of a job's workers. Return 1 if a host does not answer."""
    job = await commands.find_job(arguments)
    names = arguments.workers
    try:
        look = await job_client.fetch_look(job, names)
        if not _list_names(look).issuperset(names or ()):
            names = await _resolve_names(job, names)
            look = await job_client.fetch_look(job, names)
    except Closed:
        raise Closed(
            f"job {job.job_id} has ended, so it has no stacks; "
            f"`{get_own_command()} why {job.job_id}` says what has happened"
        ) from None

    missing = set(names or ()) - _list_names(look)
    if missing:
        raise MisuseError(await _explain_missing_workers(job, missing))

    if arguments.json:
        commands.print_line(json.dumps({"job_id": job.job_id, **convert_stacks_to_json(look)}))
    elif _list_names(look):
        commands.print_line(format_stacks(look, full=arguments.full))
    else:
        commands.print_notice(f"no worker of job {job.job_id} is running at the moment")
    return 1 if look.silent_hosts else 0


async def _resolve_names(job: JobRecord, texts: Sequence[str]) -> list[str]:
    """Return the names of the workers that the user means. A text that fits none stays as it is."""
    state = await job_client.query_state(job)
    if not isinstance(state, JobStatus):
        return list(texts)
    workers = [worker for role in state.roles.values() for worker in role]
    names = []
    for text in texts:
        exact = [worker.name for worker in workers if text in (worker.name, worker.alias)]
        by_role = [worker.name for worker in workers if is_name_of_role(text, worker.role)]
        names += exact or by_role or [text]
    return list(dict.fromkeys(names))


def _list_names(look: JobLook) -> set[str]:
    """Return the names of all workers about which a look says something."""
    names = {worker.activity.name for worker in look.workers}
    return names.union(look.exited, *look.silent_hosts.values())


async def _explain_missing_workers(job: JobRecord, missing: set[str]) -> str:
    """Say whether these workers do not exist, or only have no process now."""
    state = await job_client.query_state(job)
    if not isinstance(state, JobStatus):
        return f"job {job.job_id} has no running worker {fold_names(missing)}"
    names = {worker.name for role in state.roles.values() for worker in role}
    unknown = sorted(missing - names)
    if not unknown:
        return f"{fold_names(missing)} is waiting to be started, and has no process at the moment"
    problem = f"job {job.job_id} has no worker {unknown[0]!r}"
    if state.reason:  # The worker may be an actor that is still waiting for resources.
        problem += f" ({state.reason})"
    if not names:
        return f"{problem}, nor any other"
    return f"{problem}; name one of {fold_names(names)}, as in --worker {min(names)}"
