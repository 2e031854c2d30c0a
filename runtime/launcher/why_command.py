"""Implement the command `why`: say why a job stands still, is slow, or has failed."""

from __future__ import annotations

from argparse import Namespace

from runtime.base import strict_json
from runtime.diagnosis.verdicts import Verdict
from runtime.launcher import commands, job_client
from runtime.status import why_screen
from runtime.status.explaining import explain_end


async def show_why(arguments: Namespace) -> int:
    """Print the verdict on a job and what has happened to it. Return 0, whatever the verdict is."""
    job = await commands.find_job(arguments)
    found = await job_client.fetch_verdict_or_end(job, fresh=True)
    events = await job_client.fetch_events(job)
    if isinstance(found, Verdict):
        answer = why_screen.WhyAnswer(job, found, events)
    else:
        answer = why_screen.WhyAnswer(job, explain_end(found, events), events, end=found)

    if arguments.json:
        commands.print_line(strict_json.dumps(why_screen.build_document(answer)))
    else:
        commands.print_line(why_screen.format_answer(answer))
    return 0
