"""Start a dashboard for the command `dashboard`, or for the launcher's flag `--dashboard`."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import sys
from argparse import Namespace
from contextlib import ExitStack, closing
from tempfile import NamedTemporaryFile

from runtime.commands import commands
from runtime.dashboard.access import choose_token
from runtime.dashboard.service import Dashboard
from runtime.errors import ConfigError
from runtime.processes.private_files import is_private_file
from runtime.status.records import JobRecord
from runtime.status.report import get_own_command

_STDERR_FD = 2


async def serve_dashboard(arguments: Namespace) -> int:
    """Print the address of a job's page, and serve it until Ctrl-C or SIGTERM."""
    token = choose_token(os.environ)
    job = await commands.find_job(arguments)
    terminated = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, terminated.set)
    with closing(Dashboard(job, token, arguments.port)) as dashboard, ExitStack() as files:
        if sys.stdout.isatty() or is_private_file(sys.stdout.fileno()):
            commands.print_notice(f"the dashboard of job {job.job_id} is here, until Ctrl-C:")
            commands.print_line(dashboard.url)
        else:
            commands.print_line(_store_url(dashboard.url, files))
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
        self._files = ExitStack()

    def start(self, job: JobRecord) -> str:
        """Serve the page of a job that has begun, and return a message that says where."""
        command = f"{get_own_command()} dashboard {job.job_id}"
        if self._is_detached:
            return f"with --detach no launcher stays to serve the dashboard; run `{command}`"
        try:
            self._dashboard = Dashboard(job, self._token)
            if not os.isatty(_STDERR_FD):
                return _store_url(self._dashboard.url, self._files)
        except (ConfigError, OSError, RuntimeError) as error:
            return f"the job runs without a dashboard ({error}); try `{command}`"
        return f"dashboard at {self._dashboard.url}"

    def close(self) -> None:
        """Stop serving the page, once it has shown the job's outcome."""
        if self._dashboard is not None:
            self._dashboard.wait_until_outcome_is_read()
            self._dashboard.close()
        self._files.close()


def _store_url(url: str, files: ExitStack) -> str:
    """Keep the URL in a private file until `files` is closed, and return a message that says where.

    The URL contains the token. Output that goes to no terminal may end up in a file that others can
    read, as that of a batch job does.
    """
    file = files.enter_context(NamedTemporaryFile("w", prefix="runtime-dashboard-"))  # noqa: SIM115
    file.write(f"{url}\n")
    file.flush()
    return f"to get the dashboard's secret URL, run this on {socket.gethostname()}: cat {file.name}"
