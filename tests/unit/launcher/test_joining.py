"""A machine does not offer its GPUs to one job twice."""

import os
import socket

import pytest

from runtime.errors import ConfigError
from runtime.launcher.joining import _refuse_second_join
from runtime.processes import proctable
from runtime.status.records import JobHost


@pytest.mark.may_block  # The command reads /proc on its loop.
async def test_a_machine_may_join_only_if_it_has_no_agent_in_the_job(tmp_path):
    agent = proctable.read_process(os.getpid())
    here = JobHost("h1", str(tmp_path), (agent.pid, agent.started), machine=socket.gethostname())
    elsewhere = here._replace(machine="another machine")
    lost = here._replace(lost=True)
    ended = here._replace(process=(agent.pid, agent.started - 1))

    await _refuse_second_join([elsewhere, lost, ended])
    with pytest.raises(ConfigError, match="this machine is in the job already, as h1"):
        await _refuse_second_join([elsewhere, here])
