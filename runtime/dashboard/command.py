"""Start a dashboard for the command `dashboard`, or for the launcher's flag `--dashboard`."""

from __future__ import annotations

import asyncio
import os
import signal
from argparse import Namespace
from contextlib import closing

from runtime.commands import commands
from runtime.dashboard.access import choose_token
from runtime.dashboard.service import Dashboard
from runtime.errors import ConfigError
from runtime.status.records import JobRecord
from runtime.status.report import get_own_command


async def serve_dashboard(arguments: Namespace) -> int:
    """Print the address of a job's page, and serve it until Ctrl-C or SIGTERM."""
    token = choose_token(os.environ)
    job = await commands.find_job(arguments)
    terminated = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, terminated.set)
    with closing(Dashboard(job, token, arguments.port)) as dashboard:
        commands.print_notice(f"the dashboard of job {job.job_id} is here, until Ctrl-C:")
        commands.print_line(dashboard.url)
        await terminated.wait()
    return 0


class LaunchDashboard:
    """The dashboard that a launcher serves while its job runs.

    Creating it raises `ConfigError` for a wrong token, so that no job is started with one.
    """

    def __init__(self, *, is_detached: bool) -> None:
        self._is_detached = is_detached
        self._token = choose_token(os.environ)
        self._dashboard: Dashboard | None = None

    def start(self, job: JobRecord) -> str:
        """Serve the page of a job that has begun, and return a message that says where."""
        command = f"{get_own_command()} dashboard {job.job_id}"
        if self._is_detached:
            return f"with --detach no launcher stays to serve the dashboard; run `{command}`"
        try:
            self._dashboard = Dashboard(job, self._token)
        except (ConfigError, OSError, RuntimeError) as error:
            return f"the job runs without a dashboard ({error}); try `{command}`"
        return f"dashboard at {self._dashboard.url}"

    def close(self) -> None:
        """Stop serving the page, once it has shown the job's outcome."""
        if self._dashboard is not None:
            self._dashboard.wait_until_outcome_is_read()
            self._dashboard.close()
