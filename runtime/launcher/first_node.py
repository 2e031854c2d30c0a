"""Does what only the first of several launchers does: it keeps key files, and returns to its job.

The other launchers under `srun` read a key or a dismissal from files (`step_key.py`). And a job
may go on after it has lost its first node. Its master then invites that node, which joins like
any other.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING

from runtime.control.failures import HOST_LOST
from runtime.errors import RuntimeFault
from runtime.launcher import slurm_step, step_key
from runtime.launcher.command_line.options import LaunchOptions
from runtime.launcher.session import EventListener, LaunchEvent, LaunchSession
from runtime.plan.plan import Facts, Plan
from runtime.status.report import Outcome

if TYPE_CHECKING:
    from runtime.launcher.joining import Welcome


class FirstNode:
    """The key files and the way back of one launcher. Both stay unused if it only joins a job."""

    def __init__(self, options: LaunchOptions, facts: Facts) -> None:
        self.welcome_back: Welcome | None = None
        """The welcome of a running job, for which this node has given up its own."""
        self._options = options
        self._facts = facts
        self._stored_for: LaunchOptions | None = None
        """The options by which `step_key` has named its files, while these exist."""

    async def store_key_files(self) -> Facts:
        """Store a key or a dismissal for the launchers that `srun` has started on other nodes.

        Return the launcher's facts, with the key.
        """
        env = self._facts.env
        needless_steps = slurm_step.name_needless_steps(self._options, env)
        if needless_steps:
            self._stored_for = replace(self._options, slurm_step=needless_steps)
            await step_key.dismiss(self._stored_for, self._facts)
        elif self._options.slurm_step and not self._facts.job_key:
            self._stored_for = self._options
            key = await step_key.create(self._options, self._facts)
            self._facts = replace(self._facts, job_key=key)
        return self._facts

    async def remove_key_files(self) -> None:
        if self._stored_for is not None:
            await step_key.remove(self._stored_for, self._facts)
            self._stored_for = None

    async def pass_on_event(self, listener: EventListener, event: LaunchEvent) -> None:
        """Pass an event on, and remove the key files as soon as no other launcher can come.

        Otherwise they may be copied with the code, or stay behind if we are killed.
        """
        await listener(event)
        if event.kind == "begun" and slurm_step.needs_all_tasks(self._options, self._facts.env):
            await self.remove_key_files()

    async def accept_invitation(self, plan: Plan, endpoint: tuple[str, int]) -> None:
        """Ask the job that has invited this node to let it in, and keep its welcome if it does."""
        from runtime.launcher import joining

        # Ignore a failure, since the invitation may have come from another job that once used the
        # same endpoint.
        with suppress(OSError, RuntimeFault):
            self.welcome_back = await joining.follow_invitation(
                self._options, self._facts, plan, endpoint
            )

    def may_return(self, session: LaunchSession, outcome: Outcome | None) -> bool:
        """Return whether a job under `srun` may have gone on without this node's agent.

        Slurm does not start this task again, and would take its exit for the job's failure.
        """
        if not self._options.slurm_step or self.welcome_back is not None:
            return False
        is_lost = outcome is not None and outcome.code == HOST_LOST
        return is_lost and bool(session.list_hosts_that_may_continue_job())

    async def ask_to_return(self, plan: Plan) -> None:
        """Wait for the job to invite this node, and keep its welcome if it does."""
        from runtime.launcher import joining

        self.welcome_back = await joining.ask_to_return(self._options, self._facts, plan)
