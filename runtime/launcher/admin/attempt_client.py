"""Ask for the files of one attempt of a worker, on whichever machine has them."""

from __future__ import annotations

import socket

from runtime.errors import RuntimeFault
from runtime.launcher.admin.admin_client import connect_admin
from runtime.launcher.admin.job_client import read_records
from runtime.status import jobs
from runtime.status.messages import AttemptAnswer, AttemptRequest
from runtime.status.records import JobHost, JobRecord


async def ask_about_attempt(job: JobRecord, request: AttemptRequest) -> AttemptAnswer:
    """Return the answer of the first host that has the attempt's folder, or else an empty one.

    Raise `RuntimeFault` if a host that may have the folder cannot be asked.
    """
    job.refuse_if_embedded()
    if job.is_from_log_folder:
        await read_records(jobs.refuse_outward_links, job.log_dir, [request.attempt.folder])
    problems = []
    for host in _list_possible_hosts(job, request):
        try:
            async with connect_admin(host) as admin:
                answer = await admin.ask(request)
        except RuntimeFault as error:
            problems.append(f"{host.name}: {error}")
        else:
            if answer.is_found:
                return answer
    if problems:
        raise RuntimeFault("; ".join(problems))
    return AttemptAnswer()


def _list_possible_hosts(job: JobRecord, request: AttemptRequest) -> list[JobHost]:
    """Return this machine, which may share the log folder, and then the host of the attempt."""
    here = job.hosts[0]._replace(machine=socket.gethostname())
    if job.is_from_log_folder:
        return [here]
    name = job.find_host_of(*request.attempt)
    # The record no longer names the host of a role that was removed long ago.
    return [here, *(host for host in job.hosts if name in (None, host.name))]
