"""Agents of several hosts around one control plane, over a network in memory and in fake time."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from dataclasses import replace

import pytest

from runtime.agent.messages import HostGoneCommand, KillCommand, LeaveCommand, StopCommand
from runtime.agent.session import UndecidedEnd
from runtime.base.messages import encode
from runtime.control.commits.messages import ReportHolding
from runtime.control.events import MasterElected, ProcessLost
from runtime.control.kv import PutAnswer, PutKey, WatchKey
from runtime.control.membership.admission import AGENT_TIMEOUT_S
from runtime.control.membership.events import ActorsRestarting
from runtime.control.messages import Answered, GetHeartbeats
from runtime.status.outcome import list_failures
from tests.unit.agent.several_sessions import (
    TIMEOUT_S,
    Replicated,
    Several,
)

# By default the loop idles for 42 turns before each step of its clock, and here are many steps.
pytestmark = pytest.mark.looptime(noop_cycles=0)

WELL = {"code": 0, "signal": 0, "cause": "exit 0"}


async def test_heartbeats_tell_how_far_the_workers_of_all_hosts_are() -> None:
    job = Several(3)
    async with job.running(1, 2):
        await asyncio.sleep(1.0)
        heard = await job.first.ask(GetHeartbeats())
        assert heard.steps == {"w-0": 10, "w-1": 11, "w-2": 12}


async def test_a_job_begins_when_all_hosts_are_there_and_ends_on_all() -> None:
    job = Several(3)
    async with job.running(1, 2):
        assert [supervisor.ops() for supervisor in job.supervisors] == [["start"]] * 3
        assert job.supervisors[2].told[0].worker.name == "w-2"
        for rank in range(3):
            await job.exits(rank, **WELL)
        assert [supervisor.ended.result().code for supervisor in job.supervisors] == [0, 0, 0]


async def test_what_a_host_adds_to_its_failure_is_with_the_first_agent_at_the_end() -> None:
    job = Several(3, "never")
    async with job.running(1, 2):
        await job.exits(1, code=3, signal=0, cause="exit 3")
        for rank in (0, 2):
            await job.exits(rank, code=0, signal=15, cause="SIGTERM")
        await job.followers[1].exchange_final_reports(job.supervisors[1].ended.result())
        end = await job.first.exchange_final_reports(job.supervisors[0].ended.result())
        added = [(f.name, f.code, f.log_dir) for f in list_failures(end)]
        assert added == [("w-1", 3, "/on/host/1")]


async def test_a_host_that_does_not_come_ends_the_job_with_its_name() -> None:
    job = Several(3)
    async with job.running(1):
        await asyncio.sleep(AGENT_TIMEOUT_S)
        end = job.supervisors[0].ended.result()
        assert (end.code, end.first) == (69, None)
        assert end.reason.startswith("host h3 was lost: nothing of it reached h1")
        assert job.supervisors[1].told == []


async def test_a_host_that_is_lost_before_the_job_begins_ends_it() -> None:
    job = Several(3)
    async with job.running(1):
        await job.first.handle_command(HostGoneCommand(2, "ssh ended"))
        assert job.supervisors[0].ended.result().reason == "host h3 was lost: ssh ended"


async def test_a_host_that_cannot_reach_the_first_says_so_and_leaves() -> None:
    job = Several(2)
    async with job.running(1, apart=True):
        await asyncio.sleep(20)
        assert job.supervisors[1].left == [0.0]
        end = job.supervisors[1].ended.result()
        assert end.lost.startswith("h2 lost contact with the master on h1: agent: ")
        assert not job.supervisors[0].ended.done(), "that is the launcher's to tell"


@pytest.mark.parametrize("is_master_dead", [False, True])
async def test_a_host_that_is_stopped_records_whether_the_master_has_died(is_master_dead) -> None:
    job = Several(2)
    async with job.running(1):
        if is_master_dead:
            job.part(1)
        await job.followers[1].handle_termination("SIGTERM", 0.2)
        await asyncio.sleep(1)
        loss = "h2 lost contact with the master on h1: it does not answer"
        assert job.cut_offs == ([loss] if is_master_dead else [])


async def test_a_failure_on_one_host_restarts_the_gang_on_all() -> None:
    job = Several(3)
    async with job.running(1, 2):
        await job.exits(1, code=1, signal=0, cause="exit 1")
        await asyncio.sleep(0.1)
        assert [supervisor.ops() for supervisor in job.supervisors] == [
            ["start", "stop"],
            ["start"],
            ["start", "stop"],
        ]
        assert job.supervisors[0].told[-1].role.grace_s == 2.0, "not all of the time for an end"
        for rank in (0, 2):
            await job.exits(rank, code=0, signal=15, cause="SIGTERM")
        await asyncio.sleep(0.1)
        assert [supervisor.told[-1].worker.incarnation for supervisor in job.supervisors] == [
            1,
            1,
            1,
        ]
        restarts = [event for event in job.events if isinstance(event, ActorsRestarting)]
        assert [restart.failure.name for restart in restarts] == ["w-1"]


async def test_a_short_cut_goes_unnoticed_and_what_was_said_meanwhile_arrives_in_order() -> None:
    job = Several(2)
    async with job.running(1):
        job.part(1)
        await job.exits(0, code=1, signal=0, cause="exit 1")
        await asyncio.sleep(3)
        assert job.supervisors[1].ops() == ["start"]
        job.network.heal()
        await asyncio.sleep(3)
        assert job.supervisors[1].ops() == ["start", "stop"]
        await job.exits(1, code=0, signal=15, cause="SIGTERM")
        await asyncio.sleep(20)
        assert job.supervisors[1].ops() == ["start", "stop", "start"]
        assert job.supervisors[1].left == []


async def test_a_long_cut_loses_the_host_and_its_agent_leaves_by_itself() -> None:
    job = Several(2)
    async with job.running(1):
        job.part(1)
        await asyncio.sleep(TIMEOUT_S - 1)
        assert (job.supervisors[1].left, job.supervisors[0].ops()) == ([], ["start"])
        await asyncio.sleep(3)
        assert job.supervisors[1].left == [0.0]
        end = job.supervisors[1].ended.result()
        assert end.lost.startswith("h2 lost contact with the master on h1: its heartbeat")
        assert job.supervisors[0].ops() == ["start", "stop"]
        await job.exits(0, code=0, signal=15, cause="SIGTERM")
        first = job.supervisors[0].ended.result().first
        assert (first.host, first.cause, first.code) == ("h2", "host unreachable", 69)
        assert job.supervisors[0].ended.result().lost_hosts == [1]


async def test_a_host_that_comes_back_too_late_is_refused_and_leaves() -> None:
    job = Several(2)
    async with job.running(1):
        await job.first.handle_command(HostGoneCommand(1, "no sign of life"))
        await asyncio.sleep(2)
        assert job.supervisors[1].left == [0.0]
        assert job.supervisors[1].ended.result().lost == (
            "h2 is out of the job: this host was declared lost (no sign of life); it is not heard"
        )


async def test_what_the_launcher_knows_of_a_host_is_the_cause_of_its_loss() -> None:
    job = Several(2)
    async with job.running(1):
        await job.first.handle_command(HostGoneCommand(1, "ssh ended with 255"))
        await asyncio.sleep(0.1)
        await job.exits(0, code=0, signal=15, cause="SIGTERM")
        assert job.supervisors[0].ended.result().first.cause == "ssh ended with 255"


async def test_an_agent_whose_launcher_is_gone_leaves_and_says_so() -> None:
    job = Several(2)
    async with job.running(1):
        assert job.followers[1].admits_hosts
        await job.followers[1].handle_launcher_gone("the launcher is gone", 3.0)
        assert not job.followers[1].admits_hosts
        assert job.supervisors[1].left[0] > 0
        assert job.supervisors[1].ended.result().code == 69
        assert job.supervisors[0].ops() == ["start", "stop"]


@pytest.mark.parametrize("how", [WELL, {"code": 0, "signal": 15, "cause": "SIGTERM"}])
async def test_workers_that_end_as_their_host_shuts_down_are_lost_with_it(how) -> None:
    job = Several(2)
    job.assignments[0].entry["roles"][0] |= {"nnodes": [1, 2], "max": 0}
    async with job.running(1):
        job.followers[1].note_sigterm()
        ending = job.first.spawn(job.followers[1].handle_termination("SIGTERM", 0.2), "signal")
        job.first.spawn(job.exits(1, **how), "report")
        await asyncio.sleep(0.1)
        await job.exits(0, **WELL if how is WELL else how | {"stopped": True})
        await ending
        assert not job.supervisors[0].ended.done()
        assert job.supervisors[0].told[-1].worker.incarnation == 1


async def test_the_launcher_may_say_first_why_an_agent_lost_it() -> None:
    job = Several(2)
    async with job.running(1):
        job.followers[1].spawn(job.followers[1].handle_launcher_gone("gone", 3.0), "gone")
        await asyncio.sleep(2)
        await job.first.handle_command(HostGoneCommand(1, "host5 was killed"))
        await asyncio.sleep(0.5)
        assert job.supervisors[1].left == [0.0]
        await job.exits(0, code=0, signal=15, cause="SIGTERM")
        assert job.supervisors[0].ended.result().first.cause == "host5 was killed"


async def test_without_a_launcher_the_first_agent_waits_for_no_host_that_is_silent() -> None:
    job = Several(2)
    async with job.running(1):
        job.part(1)
        await job.first.handle_launcher_gone("the launcher is gone", 3.0)
        assert job.supervisors[0].ops() == ["start", "stop", "kill"]
        assert job.supervisors[0].ended.result().reason == "the launcher is gone"


@pytest.mark.parametrize("has_lost_link", [False, True])
async def test_workers_keep_their_time_when_the_job_ends_with_its_host(has_lost_link) -> None:
    job = Several(2)
    job.assignments = [replace(each, detached=not has_lost_link) for each in job.assignments]
    async with job.running(1):
        for session in (job.followers[1], job.first):
            session.note_sigterm()
            session.spawn(session.handle_termination("SIGTERM", 0.2), "signal")
            if has_lost_link:
                session.spawn(session.handle_launcher_gone("gone", 3.0), "gone")
        await asyncio.sleep(59)
        assert job.supervisors[0].ops() == ["start", "stop"]
        assert job.supervisors[0].told[-1].role.grace_s == 60
        assert has_lost_link or job.supervisors[1].left == []
        await asyncio.sleep(10)
        assert job.supervisors[0].ended.result().code == 69


async def test_a_host_that_leaves_a_job_which_goes_on_allows_the_whole_time() -> None:
    job = Several(2)
    job.assignments[0].entry["roles"][0] |= {"nnodes": [1, 2]}
    async with job.running(1):
        job.followers[1].note_sigterm()
        async with asyncio.timeout(1):
            await job.followers[1].handle_termination("SIGTERM", 0.2)
        assert job.supervisors[1].left[0] == 60


@pytest.mark.parametrize("shuts_down", [False, True])
async def test_the_end_of_an_ssh_session_loses_a_host_unless_that_shuts_down(shuts_down) -> None:
    job = Several(2)
    async with job.running(1):
        job.supervisors[1].leave = asyncio.sleep  # Its workers use all their time.
        await job.first.handle_command(HostGoneCommand(1, "ssh has ended", is_link_only=True))
        if shuts_down:
            job.followers[1].note_sigterm()
            job.followers[1].spawn(job.followers[1].handle_termination("SIGTERM", 0.2), "signal")
        await asyncio.sleep(50)
        assert job.supervisors[1].ended.done() != shuts_down
        assert job.supervisors[0].told[-1].role.grace_s == (60 if shuts_down else 10)


async def test_all_hosts_keep_their_time_when_the_launcher_is_killed() -> None:
    job = Several(2)
    async with job.running(1):
        for session in (job.followers[1], job.first):
            session.spawn(session.handle_launcher_gone("gone", 3.0), "gone")
        await asyncio.sleep(59)
        for supervisor in job.supervisors:
            assert (supervisor.ops(), supervisor.left) == (["start", "stop"], [])
            assert supervisor.told[-1].role.grace_s == 60


async def test_an_agent_that_is_told_to_leave_waits_a_moment_for_the_end() -> None:
    job = Several(2)
    async with job.running(1):
        leave = LeaveCommand("the job has ended", after_s=2.0)
        leaving = job.first.spawn(job.followers[1].handle_command(leave), "leave")
        await asyncio.sleep(1)
        assert job.supervisors[1].left == []
        await leaving
        assert job.supervisors[1].left == [0.0]


@pytest.mark.parametrize("command_class", [StopCommand, KillCommand])
async def test_a_stop_before_the_beginning_ends_the_job(command_class) -> None:
    job = Several(2)
    async with job.running():
        await job.first.handle_command(command_class("stopped by Ctrl-C", 130))
        assert job.supervisors[0].ended.result().code == 130


# While the master moves


async def test_the_next_master_may_be_lost_soon():
    job = Replicated(5)
    async with job.running(1, 2, 3, 4):
        for master in (0, 1):
            await asyncio.sleep(4.5)
            job.cut(master)
        await asyncio.sleep(30)
        assert [supervisor.ended.done() for supervisor in job.supervisors] == [
            True,
            True,
            False,
            False,
            False,
        ]


@pytest.mark.parametrize("rank", [0, 4])
async def test_hearing_of_a_master_late_does_not_lengthen_a_lease(rank):
    job = Replicated(5)
    declared = asyncio.Event()
    async with job.running(1, 2, 3, 4):
        await asyncio.sleep(2)
        job.cut(0)
        job.cut(rank)
        job.followers[1]._on_event = lambda e: (
            isinstance(e, ProcessLost) and e.peer == job.peers[rank] and declared.set()
        )
        job.followers.get(rank, job.first)._on_event = lambda e: (
            isinstance(e, MasterElected) and job.cut(rank)
        )
        await asyncio.sleep(7)
        job.network.heal()
        await declared.wait()
        await asyncio.sleep(2)
        assert job.supervisors[rank].ended.done()


async def test_a_host_that_reports_to_a_deposed_master_finds_the_new_one():
    job = Replicated(4)
    async with job.running(1, 2), AsyncExitStack() as stack:
        await asyncio.sleep(1)
        job.cut(0)
        await asyncio.sleep(4)
        job.network.heal()
        await job._follow(stack, 3, job.first._service._endpoint)
        await asyncio.sleep(3)
        assert [supervisor.ops() for supervisor in job.supervisors] == [["start"]] * 4


async def test_a_master_that_is_terminated_leaves_its_callers_to_the_next():
    job = Replicated(3)
    async with job.running(1, 2):
        ask = job.followers[2].client.ask
        watch = job.followers[2].spawn(ask(WatchKey("k")), "watch")
        await asyncio.sleep(1)
        await job.first.handle_termination("SIGTERM", 0.2)
        await job.first.close()
        await ask(PutKey("k", 7))
        assert (await watch).value == 7
        assert [supervisor.ended.done() for supervisor in job.supervisors] == [True, False, False]


async def test_a_key_that_is_renewed_outlives_an_election():
    job = Replicated(3)
    async with job.running(1, 2):
        for version in range(20):
            if version == 5:
                job.cut(0)
            put = PutKey("k", if_version=version, ttl_s=2)
            assert await job.followers[2].client.ask(put) == PutAnswer(version + 1)
            await asyncio.sleep(0.5)


async def test_a_call_whose_time_ends_in_an_election_learns_that_it_took_effect():
    job = Replicated(4)
    async with job.running(1, 2, 3):
        await asyncio.sleep(2)
        service = job.first._service
        answer = PutAnswer(version=1)
        settle = service._resolve_outcome_futures
        service._resolve_outcome_futures = lambda call, reply: (
            job.cut(0) if reply == Answered(encode(answer)) else settle(call, reply)
        )
        assert await job.followers[3].client.ask(PutKey("k"), 2.5) == answer


async def test_a_late_answer_does_not_lengthen_a_lease():
    job = Several(2)
    async with job.running(1):
        client = job.followers[1].client
        ask = client.ask

        async def slowly(request, **options):
            answer = await ask(request, **options)
            job.part(1)
            await asyncio.sleep(2)
            return answer

        client.ask = slowly
        async with asyncio.timeout(2 * TIMEOUT_S):
            while job.supervisors[0].ops() == ["start"]:  # noqa: ASYNC110 - until it is dead
                await asyncio.sleep(0.01)
        assert job.supervisors[1].left == [0.0]


async def test_a_host_that_is_no_voter_names_the_lost_quorum_too():
    job = Replicated(4)
    async with job.running(1, 2, 3):
        await asyncio.sleep(2)
        job.cut(0)
        job.cut(1)
        assert "QuorumLost" in (await job.supervisors[3].ended).lost


# Held steps


class FakeSaves:
    """Records whether its host was still heard by the master when it came to write."""

    def __init__(self, session, *, holds):
        self.has_unwritten_steps = holds
        self.has_written = False
        self._session = session
        session._saves = self

    async def offer_all_held_steps(self):
        await asyncio.sleep(2 if self.has_unwritten_steps else 0)

    async def drain(self, limit_s, **options):
        await self._session.client.ask(PutKey("commit"), 1)
        self.has_written = True


async def test_voters_without_a_launcher_stay_for_the_step_that_another_host_holds():
    job = Replicated(3)
    job.assignments = [replace(each, rendezvous=("h1", 1)) for each in job.assignments]
    async with job.running(1, 2):
        sessions = [job.first, *job.followers.values()]
        saves = [FakeSaves(session, holds=session is sessions[2]) for session in sessions]
        await sessions[2].ask(ReportHolding("w", "w-2.0", is_holding=True))
        await asyncio.sleep(2)

        async def leave(session):
            await session.handle_launcher_gone("gone", 0.2)
            await session.close()

        async with asyncio.timeout(20):
            await asyncio.gather(*map(leave, sessions))
        assert saves[2].has_written


async def test_a_master_without_a_launcher_waits_for_a_holder_that_dies_slowly():
    job = Several(1)
    async with job.running():
        FakeSaves(job.first, holds=True)
        job.first.spawn(job.first.handle_launcher_gone("gone", 3.0), "gone")
        await asyncio.sleep(8)
        await job.exits(0, code=0, signal=9, cause="SIGKILL")
        assert not isinstance(job.supervisors[0].ended.result(), UndecidedEnd)


async def test_a_long_wait_outlives_two_short_cuts_that_are_far_apart():
    job = Several(2)
    async with job.running(1):
        watch = job.followers[1].spawn(job.followers[1].client.ask(WatchKey("k")), "watch")
        for quiet_s in (1, 45):
            await asyncio.sleep(quiet_s)
            job.part(1)
            await asyncio.sleep(1)
            job.network.heal()
        await job.first.ask(PutKey("k", 7))
        assert (await watch).value == 7
