"""Play the life of a job of HOSTS × 8 ranks against the real agent that is its master.

`python -m bench.scale_life HOSTS [STEP...]` plays the start and the given steps, or all. After each
step it prints a line of JSON with the step's `Cost`. It fails if the agent gives a wrong answer,
such as a hang report that names a healthy rank, or if it logs a warning.

There are no sockets and no encryption, so a real job costs more.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import gc
import json
import os
import time
from collections.abc import Awaitable, Callable, Collection
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from bench import common, scale_agent
from bench.scale_cluster import Cluster
from bench.scale_job import name_worker
from bench.scale_loop import CpuTimeLoop
from bench.scale_recorders import SLOW_RANK, SLOW_SHARE
from runtime.base.messages import Request, decode_answer, encode
from runtime.base.version import VERSION
from runtime.diagnosis.verdicts import Verdict
from runtime.processes.channel import Channel, FrameKind
from runtime.processes.jobdir import locate_admin_socket
from runtime.status import messages

_POLL_S = 0.05
_STEP_LIMIT_S = 600.0
_VERDICT_POLL_S = 1.5
_SLEEPING_RANK = 5


class Cost(NamedTuple):
    """What one step costs the master, in seconds."""

    cpu_s: float
    """The CPU time of all its threads. It includes the heartbeats and checks during the step."""
    block_s: float
    """The longest pass of its event loop."""
    heartbeat_s: float
    """The longest time for which an agent has waited for the answer to a heartbeat."""


class Life:
    """One job, with a method for each step of its life."""

    def __init__(self, hosts: int, folder: Path, loop: CpuTimeLoop) -> None:
        self._loop = loop
        self._cluster = Cluster(hosts, loop)
        self._assignment, record = scale_agent.plan_job(hosts, folder)
        self._launcher = scale_agent.MadeUpLauncher(record)
        self._agent: asyncio.Task[Any]

    @property
    def problems(self) -> list[str]:
        """Return the warnings and errors that were logged, by the agent or by the event loop."""
        return self._launcher.log_lines

    def note_loop_error(self, loop: asyncio.AbstractEventLoop, error: dict[str, Any]) -> None:
        loop.default_exception_handler(error)
        self.problems.append(f"{error['message']}\n")

    def close(self) -> None:
        """Silence the made-up peers, before the agent's tasks are cancelled."""
        self._cluster.network.is_cut = True

    async def measure(self, step: Callable[[Life], Awaitable[None]]) -> Cost:
        self._loop.take_longest_pass()
        self._cluster.longest_heartbeat_wait_s = 0.0
        cpu_s_before = self._loop.clock.read_cpu_s()
        async with asyncio.timeout(_STEP_LIMIT_S):
            await step(self)
            await self._wait_until(lambda: self._cluster.is_settled)
            # Let the heartbeats that this step has delayed count for it, and not for the next one.
            settled_at = self._loop.time()
            await self._wait_until(partial(self._cluster.has_answered_heartbeats, settled_at))
        cpu_s = self._loop.clock.read_cpu_s() - cpu_s_before
        return Cost(cpu_s, self._loop.take_longest_pass(), self._cluster.longest_heartbeat_wait_s)

    # -- the steps --------------------------------------------------------------------------------

    async def start(self) -> None:
        cluster = self._cluster
        apply = partial(
            self._loop.call_soon, cluster.apply_desired_state, context=self._loop.peer_context
        )
        supervisor = scale_agent.MadeUpSupervisor(apply)
        agent = scale_agent.run_agent(
            self._assignment, self._launcher, cluster.network, supervisor, cluster.training
        )
        self._agent = self._loop.create_task(agent, context=self._loop.agent_context.copy())
        await self._wait_until(lambda: self._launcher.is_listening)
        cluster.start_other_agents()
        await self._wait_until(lambda: cluster.join_count == cluster.world)

    async def train(self) -> None:
        """Let ten seconds pass, with only heartbeats and the checks for hangs."""
        await asyncio.sleep(10)

    async def play(self, phase: Callable[[Cluster], None]) -> None:
        phase(self._cluster)

    async def show_status(self) -> None:
        status = await self._ask_as_command(messages.StatusRequest(with_details=True))
        silent_hosts = [host for host in status.hosts.values() if isinstance(host, str)]
        assert not silent_hosts, f"{len(silent_hosts)} hosts are called silent"

    async def show_dashboard(self) -> None:
        """Ask what an opened page asks: for the status, and all workers for their queues."""
        search = messages.LookRequest(children=False, watchers_only=True)
        packed, _ = await asyncio.gather(self._ask_as_command(search), self.show_status())
        assert len(packed.look.workers) == self._cluster.world

    async def ask_why(self) -> None:
        verdict = await self._ask_as_command(messages.VerdictRequest(fresh=True))
        assert verdict.verdict == "none", verdict.summary

    async def find_slow_rank(self) -> None:
        training = self._cluster.training
        training.reports_collectives = True
        verdict = await self._wait_for_verdict(lambda verdict: bool(verdict.culprits))
        costs = {rank.worker: round(rank.cost, 1) for rank in verdict.slow_ranks}
        assert costs == {name_worker(SLOW_RANK): SLOW_SHARE}, verdict.summary
        training.reports_collectives = False
        await self._wait_for_verdict(lambda verdict: not verdict.culprits)

    async def hang_in_collective(self) -> None:
        self._cluster.training.put_to_sleep([_SLEEPING_RANK])
        await self._diagnose_hang([_SLEEPING_RANK])

    async def hang_at_barrier(self) -> None:
        cluster = self._cluster
        late_ranks = range(cluster.world // 2)
        cluster.training.put_to_sleep(late_ranks, is_at_barrier=True)
        cluster.arrive(range(len(late_ranks), cluster.world))
        await self._diagnose_hang(late_ranks)
        cluster.arrive(late_ranks)

    async def restart(self, cause: Callable[[Cluster], None]) -> None:
        cluster = self._cluster
        cluster.join_count = 0
        cause(cluster)
        await self._wait_until(lambda: cluster.join_count == cluster.world)

    async def fail_over(self) -> None:
        self._cluster.depose_master()
        await self._wait_until(lambda: self._cluster.follows_new_master)

    async def end(self) -> None:
        self._cluster.finish()
        report = await self._agent
        assert report.outcome.code == 0, report

    # -- what the steps share ---------------------------------------------------------------------

    async def _diagnose_hang(self, sleeping_ranks: Collection[int]) -> None:
        """Wait for the hang report, ask `why` with an open dashboard, and end the hang."""
        report = await self._wait_for_verdict(lambda verdict: bool(verdict.culprits))
        why = self._ask_as_command(messages.VerdictRequest(fresh=True))
        fresh_verdict, _ = await asyncio.gather(why, self.show_dashboard())
        for verdict in (report, fresh_verdict):
            named = {culprit.worker for culprit in verdict.culprits}
            assert named == set(map(name_worker, sleeping_ranks)), verdict.summary
        self._cluster.training.wake_up()
        await self._wait_for_verdict(lambda verdict: not verdict.culprits)

    async def _wait_for_verdict(self, is_awaited: Callable[[Verdict], bool]) -> Verdict:
        """Poll the verdict that stands, as the dashboard does."""
        while True:
            verdict = await self._ask_as_command(messages.VerdictRequest())
            if is_awaited(verdict):
                return verdict
            await asyncio.sleep(_VERDICT_POLL_S)

    async def _ask_as_command[AnswerT](self, request: Request[AnswerT]) -> AnswerT:
        """Send a request to the agent's admin socket, and return the answer."""
        path = locate_admin_socket(self._assignment.job_dir)
        reader, writer = await asyncio.open_unix_connection(path)
        channel = Channel(reader, writer.transport, writer)
        channel.send_message(FrameKind.COMMAND, encode(request) | {"version": VERSION})
        frame = await channel.receive()
        await channel.close()
        assert frame is not None
        answer = frame.unpack()
        assert "problem" not in answer, answer
        return decode_answer(request, answer)

    async def _wait_until(self, condition: Callable[[], bool]) -> None:
        while not condition():  # noqa: ASYNC110 - the clock jumps over the pauses
            await asyncio.sleep(_POLL_S)


class Step(NamedTuple):
    title: str
    play: Callable[[Life], Awaitable[None]]


def _make_step(title: str, phase: Callable[[Cluster], None]) -> Step:
    return Step(title, partial(Life.play, phase=phase))


STEPS = {
    "start": Step("the start", Life.start),
    "train": Step("10 s of training", Life.train),
    "barrier": _make_step("a barrier", Cluster.pass_barrier),
    "keys": _make_step("a key for each rank", Cluster.put_keys_with_ttl),
    "save": _make_step("a save", Cluster.save),
    "weights": _make_step("the first version of weights", Cluster.update_weights),
    "status": Step("`status`", Life.show_status),
    "dashboard": Step("opening the dashboard", Life.show_dashboard),
    "why": Step("`why`", Life.ask_why),
    "slow": Step("a slow rank is named", Life.find_slow_rank),
    "hang": Step("a sleeping rank is named", Life.hang_in_collective),
    "half-hang": Step("half of the ranks sleep before a barrier", Life.hang_at_barrier),
    "restart": Step("a restart after a kill", partial(Life.restart, cause=Cluster.restart)),
    "errors": Step(
        "a restart after all raise", partial(Life.restart, cause=Cluster.fail_everywhere)
    ),
    "failover": Step("the election of a master", Life.fail_over),
    "end": Step("the end", Life.end),
}


async def play_life(hosts: int, names: Collection[str], folder: Path, loop: CpuTimeLoop) -> None:
    life = Life(hosts, folder, loop)
    loop.set_exception_handler(life.note_loop_error)
    gc.freeze()  # An agent does the same after its imports.
    with contextlib.closing(life):
        for name, step in STEPS.items():
            if name == "start" or name in names:
                cost = await life.measure(step.play)
                figures = {key: round(seconds, 4) for key, seconds in cost._asdict().items()}
                print(json.dumps({"step": name, **figures}), flush=True)
                assert not life.problems, "".join(life.problems)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.scale_life", description=__doc__)
    parser.add_argument("hosts", type=int, help="the number of hosts, which is at least 3")
    parser.add_argument("steps", nargs="*", metavar="STEP", help=f"of {', '.join(STEPS)}")
    options = parser.parse_args()
    for name in options.steps:
        if name not in STEPS:
            parser.error(f"there is no step {name!r}; the steps are {', '.join(STEPS)}")

    loop = CpuTimeLoop()
    time.monotonic = loop.time
    with common.make_workdir() as folder:
        os.environ["HOME"] = str(folder)
        with asyncio.Runner(loop_factory=lambda: loop) as runner:
            runner.run(play_life(options.hosts, options.steps or STEPS, folder, loop))


if __name__ == "__main__":
    main()
