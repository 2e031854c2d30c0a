"""All state machines of a job outlive their masters, also when the first hosts are all gone."""

import asyncio
from collections import Counter

import pytest

from runtime.base.messages import decode
from runtime.control.commits.state_machine import Commits
from runtime.control.directory import NameDirectory
from runtime.control.membership.records import JobNode
from runtime.control.membership.state_machine import Membership
from runtime.control.shard_leases.state_machine import ShardLeases
from runtime.job import JobSpec
from runtime.launcher.session import LaunchSession
from runtime.plan.assignment import Assignment
from runtime.plan.plan import Host
from runtime.plan.worker_spec import WorkerOptions
from runtime.status import jobs
from runtime.status.records import JobHost, JobRecord
from tests.sim.mutants import mutated
from tests.sim.succession import FIRST_HOSTS, ReplicatedJob, get_node
from tests.unit.launcher.fake_agent import FakeAgent

SEEDS = range(10)
EVENTS_FOR_THE_LAUNCHER = ("master", "voters", "hosts", "begun", "restarting", "message")


def _name_agents_by_number(event):
    """Return an event of a replica as its agent passes it on."""
    if event["event"] == "master":
        return {**event, "node": get_node(event["peer"])}
    if event["event"] == "voters":
        return {**event, "voters": [get_node(voter) for voter in event["voters"]]}
    return event


@pytest.fixture(scope="module")
def played_jobs():
    """Provide the job of each seed at its end. Tests only read them."""
    return {seed: ReplicatedJob(seed).play() for seed in SEEDS}


def test_every_machine_goes_on_under_the_next_masters(played_jobs):
    seen = sum((job.seen for job in played_jobs.values()), Counter())
    assert seen.keys() >= {"committed", "latest", "ack", "lookup", "add", "exited"}
    assert seen.keys() >= {"a host joins", "a voter departs", "a host that joined is master"}


@pytest.mark.parametrize("seed", SEEDS)
def test_the_last_master_records_the_living_hosts(seed, played_jobs):
    job = played_jobs[seed]
    first_hosts = tuple(JobHost(host, "/logs") for host in FIRST_HOSTS)
    launched = JobRecord("job-1", "train", 0.0, first_hosts, "")
    changes = [event for event in job.events[job.master_host] if event["event"] == "hosts"]

    record = jobs.apply_nodes(launched, decode(changes[-1]["nodes"], list[JobNode]))

    assert record.host_names == job.hosts
    assert [host.name for host in record.hosts if not host.lost] == job.list_living_hosts()


@pytest.mark.parametrize("seed", SEEDS)
async def test_the_launcher_of_a_host_that_joined_takes_all_that_its_agent_reports(
    seed, played_jobs
):
    job = played_jobs[seed]
    host = job.master_host
    assert host not in FIRST_HOSTS
    agent = FakeAgent(Host(host, 1, local=True))
    for event in job.events[host]:
        if event["event"] in EVENTS_FOR_THE_LAUNCHER:
            agent.says(**_name_agents_by_number(event))
    agent.says("message", text="the last event")

    # Such a launcher knows only its own host.
    joined = Assignment(
        "job-1", JobSpec("train", {}), host, "", "/logs", "/", {}, WorkerOptions(), node_rank=-1
    )
    record = JobRecord("job-1", "train", 0.0, (JobHost(host, ""),), "")
    shown = asyncio.Queue()
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(LaunchSession([agent], [joined], record, shown.put).run())
        while (text := (await shown.get()).text) != "the last event":
            assert "event ignored" not in text
        assert not agent.exit.done()
        agent.dies()


MUTANTS = {
    "additions": (Membership.load, "(state, ", '(state | {"additions": 0}, '),
    "names": (NameDirectory.load, 'state["names"]', "{}"),
    "open saves": (Commits.load, "(state, ", '(state | {"open_saves": {}}, '),
    "the latest save": (Commits.load, "(state, ", '(state | {"latest": None}, '),
    "leases": (
        ShardLeases.load,
        "_ShardLeasesState)",
        "_ShardLeasesState)\n    for d in self._state.datasets.values(): d.open_shards = {0: {}}",
    ),
}


@pytest.mark.parametrize("name", MUTANTS)
def test_it_is_noticed_if_a_copy_lacks(name, monkeypatch):
    function, *change = MUTANTS[name]
    monkeypatch.setattr(function, "__code__", mutated(function, *change))
    with pytest.raises(AssertionError):
        [ReplicatedJob(seed).play() for seed in SEEDS]
