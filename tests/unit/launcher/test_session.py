"""The launcher's part of a job on several hosts, played by agents that are only frames."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from runtime.config import Config, CoordinatorConfig
from runtime.control.failures import Death
from runtime.job import JobSpec
from runtime.launcher.session import LaunchSession
from runtime.plan.assignment import Assignment
from runtime.plan.plan import Host
from runtime.plan.worker_spec import WorkerOptions
from runtime.processes.channel import Frame, FrameKind
from runtime.processes.spawn import ExitStatus
from runtime.status import jobs
from runtime.status.outcome import build_outcome
from runtime.status.records import JobHost, JobRecord
from runtime.status.report import Outcome, format_failure_box
from tests.unit.launcher.fake_agent import FakeAgent
from tests.unit.status.outcomes import BASE, end, failure

pytestmark = pytest.mark.looptime


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A session writes down where its job is."""
    monkeypatch.setenv("HOME", str(tmp_path))


class Played:
    """A session and its agents."""

    def __init__(self, agents: list[FakeAgent], session: LaunchSession) -> None:
        self.agents, self.session = agents, session
        self.outcome: Outcome | None = None

    @property
    def box(self) -> str:
        assert self.outcome is not None
        return format_failure_box(self.outcome, 200)

    @property
    def code(self) -> int:
        assert self.outcome is not None
        return self.outcome.code

    def ends_with(
        self, code: int, *failures: Death, reason: str = "", lost: Sequence[int] = ()
    ) -> None:
        """What the first agent says at the end."""
        outcome = build_outcome(end(code, *failures, reason=reason), BASE)
        self.agents[0].says(
            "end", decides=True, outcome=asdict(outcome), lost_hosts=list(lost), undecided=False
        )
        self.agents[0].dies()


@asynccontextmanager
async def play(
    *names: str,
    local: bool = False,
    silence_s: float = 5.0,
    detached: Sequence[str] = (),
    started: bool = True,
) -> AsyncIterator[Played]:
    """Run a session on hosts of these names while the block runs. It must end soon afterwards.

    `detached` names the workers of a job that detaches. With `started`, all agents have been heard.
    """
    hosts = tuple(Host(name, 1, local=local) for name in names)
    beat = CoordinatorConfig(heartbeat_timeout_ms=int(silence_s * 1000))
    assignments = [
        Assignment(
            "job-1",
            JobSpec("train", {}),
            n,
            "/nowhere",
            "/logs",
            "/",
            {},
            WorkerOptions(),
            node_rank=i,
            settings=Config(beat),
        )
        for i, n in enumerate(names)
    ]
    assignments = [replace(a, detached=bool(detached)) for a in assignments]
    agents = [FakeAgent(host) for host in hosts]
    for agent in agents if started else ():
        agent.says("pong")
    record = JobRecord(
        "job-1",
        "train",
        0.0,
        tuple(JobHost(name, "", ranks=(("a", n),)) for n, name in enumerate(names)),
        "",
    )
    session = LaunchSession(agents, assignments, record, asyncio.Queue().put)
    played = Played(agents, session)
    async with asyncio.TaskGroup() as group:
        running = group.create_task(session.run())
        await asyncio.sleep(0.1)
        yield played
        played.outcome = (
            await running
        )  # its console has a thread: no time limit of a fake clock here


def _obliging(agent: FakeAgent) -> None:
    """It answers pings, and goes when it is told to."""

    def answers(message: dict[str, Any]) -> None:
        if message["op"] == "ping":
            agent.says("pong")
        elif message["op"] == "leave":
            agent.says("end", lost="")
            agent.dies()

    agent.answers = answers


async def test_all_hosts_get_their_job_and_hear_where_the_control_plane_is() -> None:
    async with play("h1", "h2", "h3") as job:
        for agent in job.agents:
            _obliging(agent)
        where = {"address": "tcp://10.0.0.1:7", "log_dir": "/logs/job-1"}
        job.agents[0].says("listening", peer="@agent-0.x", process=(7, 99), **where)
        await asyncio.sleep(0.1)
        assert [a.job and a.job.host for a in job.agents] == ["h1", "h2", "h3"]
        assert [a.ops() for a in job.agents] == [[], ["control"], ["control"]]
        assert job.agents[1].told[-1]["address"] == "tcp://10.0.0.1:7"
        job.ends_with(0)
    assert job.code == 0
    assert job.agents[2].ops() == ["control", "leave"]
    registered = await asyncio.to_thread(jobs.read, "job-1")
    assert registered.peer == "@agent-0.x"
    assert registered.host_names == ["h1", "h2", "h3"]
    assert registered.hosts[0][1:3] == ("/logs/job-1", (7, 99))
    ended = await asyncio.to_thread(jobs.read_outcome, registered)
    assert ended is not None, "the launcher says so where it cannot read the logs"
    assert ended.stage == "finished"


async def test_a_detached_job_is_left_when_all_its_workers_run_and_all_hosts_know() -> None:
    async with play("h1", "h2", detached=("a-0", "a-1")) as job:
        where = {"address": "tcp://10.0.0.1:7", "log_dir": "/logs/job-1"}
        job.agents[0].says("listening", peer="@agent-0.x", process=(7, 99), **where)
        job.agents[0].says("begun")
        for pid in (1, 2):  # it was restarted: that counts once
            job.agents[0].says("started", name="a-0", pid=pid, incarnation=pid - 1)
        await asyncio.sleep(0.1)
        assert "detach" not in job.agents[0].ops()
        job.agents[1].says("started", name="a-1", pid=3, incarnation=0)
        await asyncio.sleep(0.1)
        assert [agent.ops()[-1] for agent in job.agents] == ["detach", "detach"]
        job.agents[0].says("detached")
        await asyncio.sleep(1.0)
        assert not job.agents[0].exit.done(), "the other has not heard of it yet"
        job.agents[1].says("detached")
    assert job.outcome is None
    assert [agent.ops()[-1] for agent in job.agents] == ["detach", "detach"], "nobody was stopped"


async def test_a_detached_job_that_fails_in_its_start_says_how() -> None:
    async with play("h1", "h2", detached=("a-0", "a-1")) as job:
        for agent in job.agents:
            _obliging(agent)
        job.agents[0].says("started", name="a-0", pid=1, incarnation=0)
        job.ends_with(3, failure())
    assert job.code == 3


async def test_a_link_that_ends_is_told_to_the_first_agent_with_its_reason() -> None:
    async with play("h1", "h2", "h3") as job:
        _obliging(job.agents[0])
        _obliging(job.agents[2])
        job.agents[1].dies(ExitStatus(255), "Connection to h2 closed by remote host.")
        await asyncio.sleep(0.1)
        (lost,) = [m for m in job.agents[0].told if m["op"] == "gone"]
        assert lost["node"] == 1
        assert (
            lost["cause"]
            == "its connection ended with exit 255: Connection to h2 closed by remote host."
        )
        job.ends_with(69, failure(pid=0, code=69, cause=lost["cause"], at=0.0, host="h2"))
    assert job.code == 69
    assert "trainer rank 1 on h2" in job.box


async def test_an_agent_that_is_cut_off_is_told_to_the_first_one() -> None:
    async with play("h1", "h2") as job:
        _obliging(job.agents[0])
        job.agents[1].says("end", lost="h2 lost contact with the master on h1: silence")
        await asyncio.sleep(0.1)
        (lost,) = [m for m in job.agents[0].told if m["op"] == "gone"]
        assert lost["cause"] == "h2 lost contact with the master on h1: silence"
        job.ends_with(69, reason="gone")


async def test_the_loss_of_the_first_host_ends_the_job_with_its_own_message() -> None:
    async with play("h1", "h2", "h3") as job:
        for agent in job.agents[1:]:
            _obliging(agent)
        job.agents[0].dies(ExitStatus(255), "Connection reset")
    assert job.code == 69
    assert (
        "host h1, which held the control plane, was lost: its connection ended with exit 255"
        in job.box
    )
    leave = job.agents[1].told[-1]
    assert (leave["op"], leave["after_s"]) == ("leave", 0.0)


async def test_an_agent_of_this_machine_that_is_killed_is_named_with_the_signal() -> None:
    async with play("here", "there", local=True) as job:
        _obliging(job.agents[1])
        job.agents[0].dies(ExitStatus(signal=9))
    assert "its agent was killed by SIGKILL" in job.box


@pytest.mark.parametrize("local", [False, True])
async def test_a_host_without_a_sign_of_life_is_given_up_after_the_timeout(local: bool) -> None:
    async with play("h1", "h2", local=local, silence_s=5) as job:
        _obliging(job.agents[0])
        began = asyncio.get_running_loop().time()
        await asyncio.wait({job.agents[1].exit})
        assert 4 < asyncio.get_running_loop().time() - began < 7
        await asyncio.sleep(0.1)
        (lost,) = [m for m in job.agents[0].told if m["op"] == "gone"]
        assert (lost["node"], lost["cause"]) == (1, "no sign of life for 5 s")
        job.ends_with(69, reason="h2")


async def test_a_master_that_lost_its_quorum_is_named_after_the_hosts_that_failed() -> None:
    async with play("h1", "h2", "h3") as job:
        master, *others = job.agents
        master.says("voters", view=1, voters=[0, 1, 2])
        await asyncio.sleep(0.1)
        master.says("end", lost="h1 lost its place as master")
        master.dies()
        for agent in others:
            agent.dies(ExitStatus(signal=9))
    assert "QuorumLost" in job.box
    assert job.outcome.quorum_lost
    words = " ".join(job.box.split())
    assert words.index("host h2") < words.index("host h1")
    assert "no further in-memory checkpoint can be written" in words
    assert "--witness HOST" in words


async def test_a_host_of_which_nonsense_comes_is_given_up() -> None:
    async with play("h1", "h2") as job:
        for agent in job.agents:
            _obliging(agent)
        job.agents[1]._frames.put_nowait(Frame(FrameKind.EVENT, b"nonsense"))
        await asyncio.sleep(0.1)
        (lost,) = [m for m in job.agents[0].told if m["op"] == "gone"]
        assert (lost["node"], "is not msgpack" in lost["cause"]) == (1, True)
        job.ends_with(69, reason="host h2 was lost", lost=[1])


async def test_a_malformed_event_does_not_cost_its_host() -> None:
    async with play("h1", "h2") as job:
        for agent in job.agents:
            _obliging(agent)
        job.agents[1].says("started", name=None)
        await asyncio.sleep(0.1)
        assert "gone" not in job.agents[0].ops()
        job.ends_with(0)
    assert job.code == 0


async def test_a_first_agent_of_this_machine_that_hangs_does_not_keep_the_others() -> None:
    async with play("h1", "h2", local=True, silence_s=5, started=False) as job:
        _obliging(job.agents[1])
        await asyncio.sleep(20)
        assert not job.agents[0].exit.done(), "its interpreter may take its time"
        job.agents[0].says("pong")
        await asyncio.wait({job.agents[0].exit})
    assert "host h1, which held the control plane, was lost: no sign of life for 5 s" in job.box


async def test_the_agent_of_a_job_of_this_machine_alone_is_not_pinged() -> None:
    async with play("a", local=True) as job:
        await asyncio.sleep(20)
        assert job.agents[0].told == []
        job.ends_with(0)


async def test_an_agent_that_does_not_go_is_not_waited_for() -> None:
    async with play("h1", "h2", silence_s=60) as job:
        began = asyncio.get_running_loop().time()
        job.ends_with(0)
    assert job.code == 0
    assert asyncio.get_running_loop().time() - began < 8
    assert job.agents[1].exit.result() == ExitStatus(signal=9)


async def test_a_host_that_the_first_agent_has_lost_is_not_waited_for() -> None:
    async with play("h1", "h2", silence_s=60) as job:
        began = asyncio.get_running_loop().time()
        job.ends_with(69, failure(pid=0, code=69, cause="host unreachable", at=0.0), lost=[1])
    assert asyncio.get_running_loop().time() - began < 0.5


async def test_what_one_host_refuses_ends_the_job_with_its_name() -> None:
    async with play("h1", "h2") as job:
        _obliging(job.agents[0])
        job.agents[1].says("refused", text="cannot make the log directory /x: no space")
        job.agents[1].dies()
        await asyncio.sleep(0.1)
        assert [m["op"] for m in job.agents[0].told if m["op"] != "ping"] == ["gone"]
        job.ends_with(69, reason="h2")
    assert job.code == 2
    assert "h2: cannot make the log directory /x: no space" in job.box


async def test_a_joined_host_that_becomes_master_goes_on_and_announces_no_start() -> None:
    agent, events = FakeAgent(Host("h2", 1, local=True)), asyncio.Queue[Any]()
    joined = Assignment(
        "job-1", JobSpec("train", {}), "h2", "", "/logs", "/", {}, WorkerOptions(), node_rank=-1
    )
    record = JobRecord("job-1", "train", 0.0, (JobHost("h2", ""),), "")
    first_hosts = [{"name": name, "record": {}, "started": {}, "state": "lost"} for name in "ab"]
    agent.says("master", view=1, node=-1)
    agent.says("hosts", nodes=first_hosts, placed={})
    agent.says("begun")
    agent.says("message", text="the master is on h2 now")
    running = asyncio.create_task(LaunchSession([agent], [joined], record, events.put).run())
    assert (await events.get()).kind == "message"
    agent.dies()
    await running


async def test_a_job_that_may_go_on_at_hosts_that_joined_is_not_written_down_as_ended() -> None:
    nodes = [{"name": name, "record": {}, "started": {}, "state": "up"} for name in ("h1", "h2")]
    for name in ("h3", "h4"):
        nodes.append({**nodes[0], "name": name, "record": JobHost(name, "")._asdict()})
    async with play("h1", "h2") as job:
        job.session.job = job.session.job._replace(peer="@agent-0.a")
        await asyncio.to_thread(jobs.register, job.session.job)
        job.agents[0].says("hosts", nodes=nodes, placed={})
        for agent in job.agents:
            agent.dies(ExitStatus(code=255))
    assert "The job may go on at h3, h4" in " ".join(job.box.split())
    assert await asyncio.to_thread(jobs.read_outcome, job.session.job) is None


async def test_silent_hosts_that_slurm_has_not_suspended_are_given_up(monkeypatch) -> None:
    monkeypatch.setenv("SLURM_JOB_ID", "1")
    monkeypatch.setattr(
        "runtime.launcher.facts.is_slurm_job_suspended", AsyncMock(return_value=False)
    )
    async with play("h1", "h2", silence_s=5) as job:
        await asyncio.sleep(20)
        assert all(agent.exit.done() for agent in job.agents)


async def test_after_a_suspension_only_a_host_that_stays_silent_is_given_up(monkeypatch) -> None:
    monkeypatch.setenv("SLURM_JOB_ID", "1")
    monkeypatch.setattr(
        "runtime.launcher.facts.is_slurm_job_suspended", AsyncMock(return_value=True)
    )
    async with play("h1", "h2", silence_s=5) as job:
        await asyncio.sleep(20)
        assert not any(agent.exit.done() for agent in job.agents)
        _obliging(job.agents[0])
        await asyncio.sleep(8)
        assert [agent.exit.done() for agent in job.agents] == [False, True]
        job.ends_with(69, reason="h2")


async def test_a_frozen_agent_ends_the_session_and_the_job_does_not_count_as_finished() -> None:
    async with play("h1", local=True) as job:
        job.session.stop(0, "stopped by a program")
        await asyncio.sleep(127)
        assert not job.agents[0].exit.done(), "a worker may be dying"
        await asyncio.sleep(2)
        assert job.agents[0].exit.done()
    assert job.code == 69
    assert "did not end in time" in job.box


async def test_a_stop_waits_for_as_long_as_an_agent_announces() -> None:
    async with play("h1", local=True) as job:
        job.session.stop(130, "stopped by Ctrl-C")
        for _ in range(5):
            job.agents[0].says("draining", limit_s=120.0)
            job.agents[0].says("draining", limit_s=0.0)
            await asyncio.sleep(120)
        assert not job.agents[0].exit.done()
        job.ends_with(130)
    assert job.code == 130
