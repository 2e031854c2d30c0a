"""Simulate a job that holds its steps in memory, from a seed."""

from __future__ import annotations

from collections import Counter, defaultdict
from functools import partial
from typing import Any
from unittest.mock import patch

from runtime.control.commits import messages
from tests.sim import job as simulated
from tests.sim.referee import Violation, demand


class HoldingProcess(simulated.Process):
    """A process that first waits for earlier saves, as `restore` does, and then holds steps."""

    def __init__(self, agent: HoldingAgent, name: str, peer: str) -> None:
        super().__init__(agent, name, peer)
        self.steps: list[int] = []
        self.rank = int(name.rpartition("-")[2])
        self.attempt = int(peer[-4:], 16)
        if name.startswith("t-"):
            self.world_size = len(self.world.job_state.roles["t"].actors)
            agent.ask(messages.WaitForSaves("p", "t"), self._restore)

    def _restore(self, answer: Any) -> None:
        if answer[0] != "value" or not self.client.alive:
            return
        self.agent.job.restored_attempts.add(self.attempt)
        if not self.world.chance(0.1):
            self.steps = self.world.random.choice([[7, 8], [7, 8], [8, 9], [8], [7]])
            self.agent.ask(messages.ReportHolding("t", self.client.peer, is_holding=True))


class HoldingAgent(simulated.Agent):
    """An agent that does what `agent/checkpoints/saves.py` and its writers do."""

    def report(self, peer: str, how: dict[str, Any], failed_at: float) -> None:
        report_exit = partial(super().report, peer, how, failed_at)
        process = self.job.processes[peer]
        if not process.steps:
            report_exit()
            return

        def follow(answer: Any) -> None:
            if answer[0] == "value":
                self.job.offers[answer[1]].append(process)
                self.ask(
                    messages.GetHeldChoice(answer[1]), partial(self._write, answer[1], process)
                )
            report_exit()

        steps = [messages.HeldStep(0, step) for step in process.steps]
        offer = messages.OfferHeldSteps(
            peer, "p", "t", process.world_size, process.rank, peer, steps
        )
        self.ask(offer, follow)

    def _write(self, token: str, process: HoldingProcess, answer: Any) -> None:
        kind, choice = answer
        if kind != "value" or choice is None:
            self.job.seen["not written"] += 1
            return
        _, step, _ = choice
        demand(step in process.steps, process.client.peer, "does not hold step", step)
        rank = process.rank

        def ask_in_turn(*requests: Any) -> None:
            def go_on(answer: Any) -> None:
                if answer[0] != "value" or "error" in answer[1]:
                    return
                if "manifest" in answer[1]:
                    self.job.check_commit(token, step)
                    self.ask(messages.ReportCommitted(token, rank, "p", process.name))
                elif requests[1:]:
                    ask_in_turn(*requests[1:])

            self.ask(requests[0], go_on)

        blobs = {"own": messages.OfferedBlob(process.client.peer, 9)}
        ask_in_turn(
            messages.OfferBlobs(token, rank, blobs),
            messages.GetShare(token, rank),
            messages.ReportWritten(token, rank),
        )


class HoldingJob(simulated.Job):
    def __init__(self, seed: int) -> None:
        self.offers: dict[str, list[HoldingProcess]] = defaultdict(list)
        self.restored_attempts: set[int] = set()
        self.seen = Counter[str]()
        super().__init__(seed)
        self.fragile = 0.5
        for _ in range(10):
            self.world.later(self.random.random() * 5, self.world.replace_master)

    def check_commit(self, token: str, step: int) -> None:
        """Check a step whose manifest is being written."""
        processes = self.offers[token]
        attempts = {process.attempt for process in processes}
        demand(len(attempts) == 1, "step", step, "mixes the incarnations", attempts)
        common = set.intersection(*(set(process.steps) for process in processes))
        demand(step == max(common), "step", step, "is not the newest of", common)
        has_missed = max(self.restored_attempts) > max(attempts)
        demand(not has_missed, "a successor has restored before step", step, "was written")
        self.seen["written"] += 1
        self.seen["written by several ranks"] += len(processes) > 1

    def _settled(self) -> bool:
        commits = self.world.master.plane.state_machines["commits"].machine
        is_over = self.world.job_state.stage == "ended"
        return super()._settled() and (is_over or not commits._state.open_saves)


@patch.object(simulated, "Agent", HoldingAgent)
@patch.object(simulated, "Process", HoldingProcess)
def play(seed: int) -> Counter[str]:
    job = HoldingJob(seed)
    try:
        job.run()
        state = job.world.master.plane.state_machines["commits"].machine._state
        demand(not (state.held.gatherings or state.held.holders or state.open_saves), state)
    except (Violation, Exception) as error:
        error.add_note(f"SIM_SEED={seed} at {job.world.now:.3f} s")
        raise
    return job.seen
