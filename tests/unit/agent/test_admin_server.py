"""How the admin server gathers a status from the hosts. In fake time."""

import asyncio
from types import SimpleNamespace

import pytest

from runtime.agent.admin_server import AdminServer
from runtime.agent.inspection.job_looks import JobInspector
from runtime.agent.session import ControlAccess
from runtime.base.messages import encode
from runtime.control.membership.records import JobNode
from runtime.status.messages import HostProcesses


@pytest.mark.looptime(noop_cycles=0)
async def test_a_status_calls_no_host_silent_whose_answer_is_queued_behind_others():
    delays_s = [*(1 + turn / 4 for turn in range(20)), 1000.0]

    def call(agent, method, args):
        return asyncio.sleep(delays_s[int(agent.peer)], encode(HostProcesses(1, [], [])))

    endpoint = SimpleNamespace(call=call, export=lambda *_: None)
    client = SimpleNamespace(ask=None)
    session = SimpleNamespace(control=ControlAccess(None, None), client=client, get_voters=list)
    monitor = SimpleNamespace(inspector=JobInspector(endpoint, client, None))
    server = AdminServer(endpoint, None, session, None, monitor, None)

    nodes = [JobNode(f"h{node}", state="up", agent=str(node)) for node in range(len(delays_s))]
    reports = await asyncio.gather(*(server._fetch_host_processes(node, False) for node in nodes))
    assert [each for each in reports if isinstance(each, str)] == [
        "the agent of h20 does not answer"
    ]
