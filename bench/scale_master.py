"""Play the scripts of `scale_job.py` against the bare state machines of the master.

There is no event loop, no voter and no clock, and requests are served in order. So the work is the
same in every run, and tests can count it.
"""

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Callable

import msgpack

from bench.scale_job import FIRST_AGENT, RANKS_PER_HOST, ROLE, Script, ScriptedJob, name_host
from runtime.control.master import Master
from runtime.control.membership import messages as membership
from runtime.control.messages import Command
from runtime.control.plane import ControlPlane, build_state_machines
from runtime.control.state_machine import CallId, Fail, Reply
from runtime.plan.job_setup import HostDescription, JobSettings, RoleDescription

_WAVE_S = 0.25
"""Pauses end in waves that are so far apart, and the master serves each wave completely."""


class PlayedJob(ScriptedJob):
    """A gang and its master."""

    def __init__(self, hosts: int, max_restarts: int = 9) -> None:
        super().__init__(hosts)
        self.master = Master(ControlPlane(build_state_machines("driver")), heartbeat_timeout=1e9)
        self.answer_bytes = 0
        self._max_restarts = max_restarts
        self._inbox: deque[tuple[CallId, Command]] = deque()
        self._wave = 0
        self._paused_by_wave = defaultdict[int, list[Callable[[], None]]](list)

    def play(self, phase: Callable[[PlayedJob], None]) -> None:
        phase(self)
        self.serve()

    def start(self) -> None:
        self.run(FIRST_AGENT, self._act_as_first_agent())
        self.start_other_agents()

    def serve(self) -> None:
        """Serve requests and end pauses, until all clients wait for the master."""
        while self._inbox or self._paused_by_wave:
            if self._inbox:
                self._serve_command(*self._inbox.popleft())
                continue
            self._wave = min(self._paused_by_wave)
            for resume in self._paused_by_wave.pop(self._wave):
                resume()

    def _serve_command(self, call: CallId, command: Command) -> None:
        effects = self.master.handle(command, call, 1.0)
        self.master.get_deadline()  # The runner asks for this after each command.
        for effect in effects:
            if isinstance(effect, Fail):
                self._receive_error(effect.call, effect.error)
            elif isinstance(effect, Reply):
                self.answer_bytes += len(msgpack.packb(effect.value))
                self._receive_answer(effect.call, effect.value)

    def _submit(self, call: CallId, command: Command) -> None:
        self._inbox.append((call, command))

    def _pause(self, seconds: float, resume: Callable[[], None]) -> None:
        wave = self._wave + 1 + math.floor(seconds / _WAVE_S)
        self._paused_by_wave[wave].append(resume)

    def _disconnect(self, client: str) -> None:
        """Do nothing, since the state machines know no connections."""

    def _act_as_first_agent(self) -> Script:
        role = RoleDescription(
            ROLE,
            "elastic",
            self.world,
            nnodes=[self.hosts, self.hosts],
            nproc_per_node=RANKS_PER_HOST,
            policy="gang",
            max=self._max_restarts,
            driver=True,
        )
        nodes = [HostDescription(name_host(node)) for node in range(self.hosts)]
        settings = JobSettings(fewest=self.hosts, most=self.hosts)
        yield membership.BeginJob(settings, nodes, [role], "address")
        yield from self._follow_desired_state(0)
        yield membership.WaitForEnd(alone=True)
