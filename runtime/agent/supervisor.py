"""Starts, watches and ends the workers of one host, so that they match its wanted state.

Who restarts, and when the job ends, is decided in `control/membership/restart.py`. Here "run" becomes environments, pipes and a
process; "stop" becomes SIGTERM, and SIGKILL after a while; an exit, seen through a pidfd, becomes a report with what the
worker wrote about its error.

Exits that are seen in one pass of the event loop are told with causes before their consequences.
Each report says whether the worker failed before it was asked to stop. Only its host can know.
"""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from typing import Any

from runtime.agent.exits import (
    above_memory_limit,
    is_exiting,
    oom_kills,
    wall_clock,
    with_error_file,
)
from runtime.agent.leftovers import Leftovers
from runtime.agent.starting import ControlAccess, Starting
from runtime.base import aio
from runtime.control.failures import Death, sort_causes_first
from runtime.errors import RuntimeFault
from runtime.job import format_actor_name
from runtime.plan.assignment import Assignment
from runtime.plan.worker_spec import WorkerSpec
from runtime.processes import proctable, spawn
from runtime.processes.disks import run_on_disk
from runtime.processes.family import Family
from runtime.processes.jobdir import locate_stop_note
from runtime.processes.output import Capture, Outputs
from runtime.processes.ports import PortChooser
from runtime.processes.starter import Starter
from runtime.processes.watch import ChildWatcher
from runtime.status.progress import read_progress, read_steps

logger = logging.getLogger(__name__)

_LAST_OUTPUT_S = 1.0
_LOOK_S = 0.02
_DRIVERS_SHARE = 0.8
"""The share of a leaving host's time that its drivers may take before the others are asked."""


@dataclass
class _Process:
    """One worker process of ours."""

    spec: WorkerSpec
    capture: Capture
    watch: ChildWatcher
    family: Family
    oom_kills: int
    kill_timer: asyncio.TimerHandle | None = None
    asked: Sequence[proctable.ProcessInfo] = ()
    killed_for: str = ""
    dismissed: bool = False
    """True once the process has been asked to stop, or killed."""
    stopped_at: float | None = None
    """The monotonic time at which the master's stop reached it, unless it was ending by then."""

    def note_stop(self) -> None:
        """Remember that whatever the process does from now on is the stop's doing."""
        if self.stopped_at is None and not is_exiting(self.watch.pid):
            self.stopped_at = time.monotonic()

    def has_obeyed(self, death: Death) -> bool:
        """Tell whether the process raised or died only after the stop had reached it."""
        assert death.host_time is not None
        return self.stopped_at is not None and self.stopped_at <= death.host_time


class Supervisor(aio.Service):
    """`ended` is set to the job's end, with what only this host knows of its failures.

    `notify` gets events for the launcher (plain data): started, exited, message.
    """

    def __init__(
        self,
        assignment: Assignment,
        control: ControlAccess,
        *,
        starter: Starter,
        outputs: Outputs,
        notify: Callable[[dict[str, Any]], None],
    ) -> None:
        super().__init__("supervisor")
        self._assignment, self._ask = assignment, control.ask
        self._starter, self._outputs, self._notify = starter, outputs, notify
        self._starting = Starting(
            assignment, control, starter=starter, outputs=outputs, service=self
        )
        self.arena = self._starting.arena
        self._ports = PortChooser(assignment.port_range)
        self._leftovers = Leftovers(self, self._warn)
        self._done: dict[str, str] = {}
        """By process, the last thing that was done for it: "port", "run", "stop" or "kill"."""
        self._drivers: set[str] = set()
        """The names of the workers here that may need the others until they have returned."""
        self._left = False
        self._fewer = asyncio.Event()
        self._ahead_s = assignment.clock_ahead_s
        self._processes: dict[str, _Process] = {}
        self._starts: dict[str, asyncio.Task[None]] = {}
        self._tails: dict[tuple[str, int], Capture] = {}
        self._seen: list[tuple[_Process, Death]] = []
        self._reports: asyncio.Queue[list[tuple[_Process, Death]] | dict[str, Any]] = (
            asyncio.Queue()
        )
        self.ended: asyncio.Future[dict[str, Any]] = asyncio.get_running_loop().create_future()

    # -- from outside -------------------------------------------------------------------------

    def want(self, wanted: Mapping[str, Any]) -> None:
        """Take the newest wanted state (`control.answers.wanted`); earlier ones may have been skipped."""
        peers = {worker["peer"] for role in wanted["roles"].values() for worker in role["workers"]}
        self._done = {peer: self._done.get(peer, "") for peer in peers}
        driving = [role for role in wanted["roles"].values() if role["drives"]]
        self._drivers = {worker["name"] for role in driving for worker in role["workers"]}
        for name, role in wanted["roles"].items() if not self._left else ():
            changed = [w for w in role["workers"] if w["want"] != self._done[w["peer"]]]
            if new := [worker for worker in changed if worker["want"] == "run"]:
                self._begin_start(name, {**role, "workers": new}, wanted["layout"])
            for worker in (worker for worker in changed if worker["want"] != "run"):
                if self._done[worker["peer"]] in ("", "port"):
                    self._report_unstarted([worker])
                elif worker["want"] == "stop":
                    logger.info("asking %s to stop: %s", worker["name"], role["why"])
                    code = wanted["code"] or 0
                    self._ask_to_stop(worker["name"], role["grace_s"], code, role["limit_s"])
                else:
                    self._kill(worker["name"])
                self._done[worker["peer"]] = worker["want"]
        if wanted["draining"]:
            self._tell_to_stay()
        if wanted["end"] is not None:
            self._reports.put_nowait(dict(wanted["end"]))

    def workers(self) -> list[dict[str, Any]]:
        """The worker processes that run here now."""
        return [
            {
                "name": p.spec.info.name,
                "incarnation": p.spec.incarnation,
                "pid": p.watch.pid,
                **read_progress(p.spec),
            }
            for p in self._processes.values()
        ]

    def steps(self) -> dict[str, int]:
        """What they have reported, by name."""
        return read_steps(process.spec for process in self._processes.values())

    async def last_lines(self, name: str) -> list[str]:
        """Of a worker that has died."""
        living = [process.capture for process in self._processes.values()]
        for (other, _), capture in reversed(self._tails.copy().items()):
            if other == name and capture not in living:
                await capture.wait(_LOOK_S * 5)
                return list(capture.list_last_lines())
        return []

    def warned(self, number: signal.Signals) -> None:
        """The scheduler has signalled this host: the whole job stops, as if the launcher had got the signal."""
        if self.running:
            stop = {"op": "stop", "reason": f"stopped by {number.name}", "code": 128 + number}
            stop |= {"grace_s": self._assignment.notice_s, "by_scheduler": True}
            self._tell_to_stay()
            self.spawn(self._ask("membership", stop), number.name)

    async def leave(self, grace_s: float) -> None:
        """The job is over for this host, for whatever reason: end all workers within `grace_s` seconds and
        tell nobody. What starts or lives after that is the caller's to kill."""
        self._left = True
        clock = asyncio.get_running_loop().time
        until = clock() + grace_s
        everybody = {*self._starts, *self._processes}
        # Without a process there is nobody whom the others could serve.
        drivers = self._drivers & self._processes.keys()
        if drivers and grace_s:
            for name in drivers:
                self._ask_to_stop(name, grace_s)
            self._tell_to_stay()
            await self._wait_for_ends(drivers, grace_s * _DRIVERS_SHARE)
            everybody -= drivers
        for name in everybody:
            self._ask_to_stop(name, until - clock(), limit_s=grace_s)
        await self._wait_for_ends(everybody | drivers, until - clock())

    async def _wait_for_ends(self, names: set[str], timeout_s: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while names & self._processes.keys():
                    self._fewer.clear()
                    await self._fewer.wait()

    # -- starting -----------------------------------------------------------------------------

    def _begin_start(self, role: str, wanted: Mapping[str, Any], layout: Mapping[str, Any]) -> None:
        workers = wanted["workers"]
        if wanted["master"] and not wanted["master"][1]:
            if (
                workers[0]["name"] == format_actor_name(role, 0)
                and not self._done[workers[0]["peer"]]
            ):
                self._offer_port(workers[0])
            return

        def over(task: asyncio.Task[None]) -> None:
            self._starts = {
                name: other for name, other in self._starts.items() if other is not task
            }
            if task.cancelled():
                self._report_unstarted(workers)

        task = self.spawn(self._start(role, wanted, layout), f"start of {role}")
        task.add_done_callback(over)
        for worker in workers:
            self._starts[worker["name"]], self._done[worker["peer"]] = task, "run"

    def _offer_port(self, worker: Mapping[str, Any]) -> None:
        self._done[worker["peer"]] = "port"
        try:
            offer = {"op": "port", "peer": worker["peer"], "port": self._ports.choose()}
            self.spawn(self._ask("membership", offer), "port")
        except RuntimeFault as error:
            self._report_unstarted([worker], error)

    async def _start(self, name: str, wanted: Mapping[str, Any], layout: Mapping[str, Any]) -> None:
        """Start some actors of one role. What cannot be started is reported as having failed."""
        prepared, pids, kills = [], [], oom_kills()
        try:
            names = [worker["name"] for worker in wanted["workers"]]
            await self._leftovers.make_room(names, layout["roles"])
            assignment = await self._starting.assignment_of(wanted["added"])
            role = assignment.job.roles[name]
            prepared = self._starting.prepare(assignment, role, wanted, layout)
            pids = await self._starting.processes(role, prepared)
        except (OSError, RuntimeFault) as error:
            self._warn(f"cannot start {name}: {error}")
            return self._report_unstarted(wanted["workers"], error)
        finally:
            for unused in prepared[len(pids) :]:
                self._starting.release(unused.spec)
        for pid, (spec, capture, _) in zip(pids, prepared, strict=True):
            capture.pid = pid
            process = _Process(spec, capture, ChildWatcher(pid, self._exited), Family(pid), kills)
            self._processes[spec.info.name] = process
            self._tails[spec.info.name, spec.incarnation] = capture
            started = {"name": spec.info.name, "pid": pid, "incarnation": spec.incarnation}
            self._notify({"event": "started", **started})
            logger.info("%s runs as process %d", spec.info.name, pid)

    # -- stopping -----------------------------------------------------------------------------

    def _tell_to_stay(self) -> None:
        """Have workers that serve ignore a SIGTERM that was sent to all processes of the job."""
        for process in self._processes.values():
            if not process.dismissed:
                _leave_note(process.spec, deadline=0.0, code=0)

    def _ask_to_stop(
        self, name: str, grace_s: float, code: int = 0, limit_s: float | None = None
    ) -> None:
        """Send a worker SIGTERM, and kill it after `grace_s`.

        `code` is what the job is going to exit with, which names the signal that has stopped it.
        `limit_s` is the time that the whole stop has, if the drivers have used some of it.
        """
        if process := self._processes.get(name):
            process.dismissed = True
            if process.watch.exit is None:
                process.note_stop()
                _leave_note(process.spec, time.monotonic() + grace_s, code)
                number = code - 128 if code - 128 in spawn.WARNING_SIGNALS else signal.SIGTERM
                process.asked = spawn.ask_to_stop(process.watch.pid, number)
            process.kill_timer = asyncio.get_running_loop().call_later(
                grace_s, self._too_slow, name, limit_s or grace_s
            )
        elif task := self._starts.get(name):
            task.cancel()

    def _too_slow(self, name: str, limit_s: float) -> None:
        flags = {
            self._assignment.drain_timeout_s: "--drain-timeout",
            self._assignment.shutdown_timeout_s: "--shutdown-timeout",
        }
        if limit_s in flags and name in self._processes:
            text = f"{name} has not stopped within {limit_s:g} s ({flags[limit_s]}) and is killed"
            self._warn(text)
        self._kill(name)

    def _warn(self, text: str) -> None:
        self._notify({"event": "message", "text": text})

    def _kill(self, name: str) -> None:
        if process := self._processes.get(name):
            process.dismissed = True
            if process.watch.exit is None and not process.killed_for:
                process.note_stop()
            process.family.kill()
            process.asked = ()
        elif task := self._starts.get(name):
            task.cancel()

    # -- ends ---------------------------------------------------------------------------------

    def _exited(self, watch: ChildWatcher, exit: spawn.ExitStatus) -> None:
        process = next(p for p in self._processes.values() if p.watch is watch)
        if any(
            map(proctable.is_alive, process.asked)
        ):  # a shell has ended, and its program still saves
            asyncio.get_running_loop().call_later(_LOOK_S, self._exited, watch, exit)
            return
        del self._processes[process.spec.info.name]
        self._fewer.set()
        if process.kill_timer is not None:
            process.kill_timer.cancel()
        with suppress(OSError):
            os.unlink(locate_stop_note(process.spec.address))
        self._starting.release(process.spec)
        if not self._seen:
            asyncio.get_running_loop().call_soon(self._report_seen)
        info = process.spec.info
        death = Death(
            info.name,
            info.role,
            info.rank,
            info.host,
            watch.pid,
            incarnation=process.spec.incarnation,
            code=exit.code,
            signal=exit.signal,
            cause=process.killed_for or exit.cause,
            at=wall_clock() - self._ahead_s,
            host_time=time.monotonic(),
        )
        if exit.signal == signal.SIGKILL and oom_kills() > process.oom_kills:
            death = replace(death, evidence="out of memory: the cgroup's oom_kill count rose")
        self._seen.append((process, death))

    def _report_seen(self) -> None:
        for process in list(self._processes.values()):
            process.watch.poll()  # who died in the same moment belongs to the same report
        ended, self._seen = self._seen, []
        self._reports.put_nowait(ended)

    async def _on_start(self) -> None:
        self.serve(self._report(), "reports")
        self.serve(self._reap(), "orphans")

    async def _report(self) -> None:
        while True:
            item = await self._reports.get()
            if isinstance(item, dict):
                await self._finish(item)
                continue
            ended = await asyncio.gather(*(_with_error(*end) for end in item))
            processes = {death.name: process for process, death in ended}
            for death in sort_causes_first([death for _, death in ended]):
                await self._tell(processes[death.name], death)

    async def _tell(self, process: _Process, death: Death) -> None:
        if self._left:
            return
        name, incarnation, cause = death.name, death.incarnation, death.cause
        report = {"op": "exited", **asdict(death), "stopped": process.has_obeyed(death)}
        report["peer"] = process.spec.peer
        ending = None
        if death.exit_code or process.dismissed:
            ending = self._leftovers.end(process.spec.info, process.family)
        else:
            self._leftovers.keep(process.spec.info, process.family)
        self._notify({"event": "exited", "name": name, "text": cause})
        logger.info("%s has ended: %s", name, cause)
        if not death.exit_code:
            self._tails.pop((name, incarnation), None)
        self.spawn(self._last_output(process.capture), f"last output of {name}")
        if ending is not None and process.dismissed:
            # Whoever has removed a role takes the report to mean that its GPUs are free.
            self.spawn(self._tell_after(ending, report), f"report of {name}")
        else:
            # A failure is told at once, since others wait for it. The next start waits instead.
            await self._send_report(report)

    async def _tell_after(self, ending: asyncio.Task[None], report: dict[str, Any]) -> None:
        await asyncio.wait([ending])
        if not self._left:
            await self._send_report(report)

    async def _send_report(self, report: dict[str, Any]) -> None:
        await self._ask("membership", report | {"sent": time.monotonic()})

    async def _last_output(self, capture: Capture) -> None:
        await capture.wait(_LAST_OUTPUT_S)
        self._outputs.forget(capture)

    def _report_unstarted(
        self, workers: Sequence[Mapping[str, Any]], error: Exception | None = None
    ) -> None:
        how: dict[str, Any] = {"signal": int(signal.SIGTERM), "stopped": True}
        if error is not None:
            how = {"code": 127 if isinstance(error, FileNotFoundError) else 126}
        how |= {
            "cause": str(error or "stopped before it was started"),
            "at": wall_clock() - self._ahead_s,
        }
        for worker in workers if self.running and not self._left else ():
            self.spawn(
                self._ask("membership", {"op": "exited", "peer": worker["peer"], **how}), "report"
            )

    async def _reap(self) -> None:
        while True:
            await asyncio.sleep(1.0)
            known = [process.watch.pid for process in self._processes.values()]
            spawn.reap_orphans([*known, *self._starter.zygote_pids])
            for name, process in self._processes.items():
                if why := above_memory_limit(process.spec, process.watch.pid):
                    process.killed_for = why
                    self._kill(name)

    async def _finish(self, end: dict[str, Any]) -> None:
        """Add what only this host knows to the job's end: last lines and where the logs are."""
        for failure in [end["first"], *end["others"]]:
            capture = failure and self._tails.get((failure["name"], failure["incarnation"]))
            if capture:
                await capture.wait(_LAST_OUTPUT_S)
                failure.update(log_dir=capture.folder or "", last_lines=capture.list_last_lines())
        if not self.ended.done():
            self.ended.set_result(end)


def _leave_note(spec: WorkerSpec, deadline: float, code: int) -> None:
    """Write the note that `worker/signals.py` reads. Without a `deadline` it tells the worker to stay.

    The first deadline stands, since its timer runs.
    """
    link = locate_stop_note(spec.address)
    with suppress(OSError):
        if float(os.readlink(link).split()[0]):
            return
    with suppress(OSError):
        os.symlink(f"{deadline} {code}", f"{link}.new")
        os.replace(f"{link}.new", link)


async def _with_error(process: _Process, death: Death) -> tuple[_Process, Death]:
    if death.exit_code:
        with suppress(OSError):
            death = await run_on_disk(with_error_file, death, process.spec.error_file)
    return process, death
