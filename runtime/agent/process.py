"""The process per host: control plane, workers, their output. Composition only; the parts decide.

An agent is told its job over standard input and says what happens over standard output, in frames
(`processes/channel.py`). It is the subreaper of everything that it starts. When its input ends, the
launcher is gone: it stops all workers and leaves nothing behind. It imports neither torch nor boto3.

Standard error is the launcher's. What the agent logs goes there through the pipe, so that it does not
break the lines of workers.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import os
import pickle
import secrets
import signal
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from dataclasses import asdict, replace
from functools import partial
from typing import Any

from runtime.agent import adopted, death_notice
from runtime.agent.admin_server import Views, welcome
from runtime.agent.record import RecordKeeper
from runtime.agent.saves import Saves
from runtime.agent.session import AgentSession
from runtime.agent.starting import ControlAccess
from runtime.agent.supervisor import Supervisor
from runtime.base.logs import LogSpec, configure_logging
from runtime.calls.directory import PeerAddress
from runtime.calls.endpoint import Endpoint
from runtime.control.state_machine import Message
from runtime.errors import ConfigError, RuntimeFault
from runtime.plan.assignment import Assignment
from runtime.processes import child, lease, proctable, reaper, spawn, zygote
from runtime.processes.channel import Channel, Frame, FrameKind
from runtime.processes.disks import make_log_folder, run_in_home, run_on_disk
from runtime.processes.jobdir import make_job_dir, remove_job_dir
from runtime.processes.output import Outputs, StreamName
from runtime.processes.ports import refuse_taken
from runtime.processes.starter import Starter
from runtime.status import jobs
from runtime.status.outcome import build_outcome, store_outcome
from runtime.status.report import Outcome, describe_restart
from runtime.transport.host import HostTransport
from runtime.transport.settings import plan_listening

logger = logging.getLogger(__name__)

_KILL_TIMEOUT_S = 3.0
_LAST_OUTPUT_S, _LAST_FILES_S = 1.0, 2.5
_SIGTERM_HEAD_START_S = 0.2
_LINK_HEAD_START_S = 3.0
"""The launcher needs so long at most to tell the first agent why a link has ended."""
_KINDS: dict[StreamName, FrameKind] = {"stdout": FrameKind.STDOUT, "stderr": FrameKind.STDERR}


def main(patience_s: int = 0, first: zygote.StartedZygote | None = None) -> None:
    """Run an agent until its job has ended; the process ends with 0 in any case but its own failure.

    `patience_s`: it waits so many seconds for its job (0: for ever). `first`: a zygote that was started before
    this module was imported; none where somebody else starts the workers.
    """
    child.restore_path()
    for number in (signal.SIGINT, signal.SIGHUP, *spawn.WARNING_SIGNALS):
        signal.signal(number, signal.SIG_IGN)  # the launcher's business; it tells us
    spawn.become_subreaper()
    gc.freeze()  # what was imported stays
    asyncio.run(_Agent().run(patience_s, first))
    # Threads that write log files may sit in a stuck disk: nobody waits for them.
    sys.stdout.flush()
    os._exit(0)


class _Agent:
    """One job's agent, from its assignment to the end."""

    def __init__(self) -> None:
        self._loop: asyncio.AbstractEventLoop
        self._thread = threading.get_ident()
        self._starter = Starter()
        self._channel: Channel | None = None
        self._detached = False
        """The launcher has left us to ourselves."""
        self._log_writer = ThreadPoolExecutor(1)
        self._record = RecordKeeper()
        self._tie: AgentSession | None = None
        self._guard: int | None = None
        self._greeted = False
        """There are several hosts, or this is not the launcher's."""
        self._pinged = False
        """The launcher says each second that it is there, and its silence means that it is gone."""
        self._silence_s = 30.0

    async def run(self, patience_s: int, first: zygote.StartedZygote | None) -> None:
        self._loop = asyncio.get_running_loop()
        if (
            first is not None and not spawn.explain_unsupported_system()
        ):  # else the greeting says why
            self._starter.adopt(first)
            self._guard = first.cleanup_plan_fd
        channel = self._channel = await Channel.open(os.dup(0), os.dup(1))
        _free_standard_streams()
        configure_logging(LogSpec(), self._log)
        try:
            frame = None
            with suppress(TimeoutError):
                async with asyncio.timeout(patience_s or None):
                    frame = await self._told_job(channel)
            if frame is not None and frame.kind is FrameKind.JOB:
                assignment = pickle.loads(frame.body)
                if self._greeted:
                    assignment = _with_own_env(assignment)
                self._silence_s = assignment.settings.coordinator.heartbeat_timeout_ms / 1000
                work = self._adopt if assignment.embedded else self._job
                self._channel.send_message(FrameKind.EVENT, await work(assignment))
        finally:
            self._end_everything()
            await self._channel.close()

    async def _told_job(self, channel: Channel) -> Frame | None:
        """The launcher's first frame, or the one after the greeting."""
        frame = await channel.receive()
        if frame is not None and frame.kind is FrameKind.COMMAND:
            self._greeted = True
            from runtime.agent import handshake  # jobs of one host do without

            frame = await handshake.answer_greeting(channel, frame)
        return frame

    async def _adopt(self, assignment: Assignment) -> dict[str, Any]:
        """Be there for workers that somebody else has started; gives the last event."""
        configure_logging(assignment.settings.log, sys.stderr)
        try:
            make_job_dir(assignment.job_dir)
            async with _endpoint(assignment) as endpoint:
                told = partial(self._told_control, assignment)
                await adopted.run(assignment, endpoint, self._notify, told)
        except ConfigError as error:
            return {"event": "refused", "text": str(error)}
        finally:
            remove_job_dir(assignment.job_dir)
        return {"event": "end"}

    async def _job(self, assignment: Assignment) -> dict[str, Any]:
        """Run the job; gives the last event."""
        configure_logging(assignment.settings.log, self._log)
        try:
            refuse_taken(assignment.ports)
            make_job_dir(assignment.job_dir)
            self._leave_will(assignment)
        except RuntimeFault as error:
            return {"event": "refused", "text": str(error)}
        try:
            # After the job's folder, since the logs of a traceless job lie in that.
            folder = await make_log_folder(assignment.log_dir, assignment.job_id)
            assignment = replace(assignment, log_dir=os.path.dirname(folder))
            output = replace(assignment.output, log_dir=folder)
            async with _endpoint(assignment) as endpoint, Outputs(output, self._show) as outputs:
                end = await self._take_part(assignment, endpoint, outputs)
                self._end_everything()
                if not await outputs.drain(_LAST_OUTPUT_S):
                    logger.warning("output of the workers is still held open by somebody else")
                await outputs.flush(_LAST_FILES_S)
                return await self._last_words(assignment, end, outputs.first_loss)
        except ConfigError as error:  # of the logs or the sockets: nothing has been started
            return {"event": "refused", "text": str(error)}
        finally:
            remove_job_dir(assignment.job_dir)

    async def _take_part(
        self, assignment: Assignment, endpoint: Endpoint, outputs: Outputs
    ) -> dict[str, Any]:
        """Until the job has ended, or has lost this host."""
        first = await self._told_control(assignment) if assignment.node_rank else None
        if assignment.node_rank and first is None:
            return {"first": None, "others": []}
        self._tie = tie = AgentSession(
            assignment, endpoint, first, partial(self._emitted, assignment)
        )
        self._leave_will(assignment)
        self._record.peer = (first or endpoint).peer
        supervisor = Supervisor(
            assignment, tie.control, starter=self._starter, outputs=outputs, notify=self._notify
        )
        # A question of a visitor that is refused does not mean that this host is cut off.
        views = Views(
            endpoint, assignment, tie.control._replace(ask=tie.client.ask), supervisor, tie.voters
        )

        async with (
            tie,
            supervisor,
            views,
            self._record,
            _reception(assignment, endpoint, tie.control),
        ):
            if first is None:
                facts = {
                    "peer": endpoint.peer,
                    "address": endpoint.address.address,
                    "process": proctable.identify_own_process(),
                }
                self._notify({"event": "listening", "log_dir": assignment.log_folder, **facts})
            return await self._carry_out(assignment, tie, supervisor)

    def _leave_will(self, assignment: Assignment) -> None:
        """Tell the guard what to do if this agent dies."""
        if self._guard is None:
            return
        will = reaper.CleanupPlan(assignment.job_dir)
        # A launcher that has started all hosts, and stays, reports the end of an agent itself.
        is_unwatched = assignment.detached or assignment.node_rank < 0 or assignment.endpoint
        if self._tie is not None and is_unwatched:
            notice = self._tie.draft_death_notice()
            if notice.recipients:
                sender = death_notice.Sender(
                    notice, assignment.address, assignment.security, assignment.port_range
                )
                will = will._replace(report_death=sender.send)
        with suppress(OSError):  # Memory has run out. The heartbeats still tell of a death.
            reaper.store_cleanup_plan(self._guard, will)

    async def _told_control(self, assignment: Assignment) -> PeerAddress | None:
        """Where the control plane is, from the launcher. None when that ends the job first."""
        first = assignment.first_host
        if assignment.control is not None:
            return PeerAddress(*assignment.control, "@agent", 0, first)
        while (frame := await self._receive()) is not None:
            command = frame.unpack()
            if command["op"] == "control":
                return PeerAddress(command["peer"], command["address"], "@agent", 0, first)
            if command["op"] in ("leave", "kill"):
                return None
        return None

    async def _carry_out(
        self,
        assignment: Assignment,
        tie: AgentSession,
        supervisor: Supervisor,
    ) -> dict[str, Any]:
        loop = asyncio.get_running_loop()
        terminated = asyncio.Event()
        loop.add_signal_handler(signal.SIGTERM, terminated.set)
        # Slurm's SIGTERM is for the whole job; anybody else's takes this host out of it.
        for number in (*spawn.WARNING_SIGNALS, *[signal.SIGTERM] * ("SLURM_JOB_ID" in os.environ)):
            loop.add_signal_handler(number, supervisor.warned, number)
        async with Saves(assignment.job_dir, tie.client.ask, self._notify) as saves:
            supervisor.spawn(tie.run(supervisor), "wanted")
            supervisor.serve(self._listen(tie, assignment, saves), "launcher")
            supervisor.serve(_on_terminated(tie, assignment.host, terminated), "SIGTERM")
            if assignment.address:
                supervisor.serve(_keep_lease(tie, assignment.job_dir), "lease")
            if "undecided" not in (end := await supervisor.ended):
                await saves.drain(assignment.drain_timeout_s, of_all=tie.is_master)
        return await tie.last_word(end)

    async def _listen(self, tie: AgentSession, assignment: Assignment, saves: Saves) -> None:
        """Commands of the launcher; its end is the end of the job, unless it has detached us."""
        while (frame := await self._receive()) is not None:
            command = frame.unpack()
            if command["op"] == "detach":
                await self._detach(assignment)
            elif command["op"] == "register":
                self._record.take(jobs.decode_record(command["record"]), written=command["written"])
                if assignment.address:
                    self._record.share(tie.ask)
            else:
                if command["op"] == "kill":
                    saves.abandon()
                await tie.command(command)
        if not self._detached:
            # Maybe the launcher lives and tells it to somebody: the guard was killed, or sshd's session.
            gone = f"the link of {assignment.host} to the launcher has ended"
            await tie.launcher_gone(gone, _LINK_HEAD_START_S)
        await asyncio.Event().wait()

    async def _receive(self) -> Frame | None:
        """The next frame of the launcher that is no mere sign of life. None: it has ended, or has been
        silent for the heartbeat timeout although it pings."""
        assert self._channel is not None
        while True:
            try:
                async with asyncio.timeout(self._silence_s if self._pinged else None):
                    frame = await self._channel.receive()
            except TimeoutError:
                logger.error("no sign of life of the launcher for %g s", self._silence_s)
                return None
            command = frame.unpack() if frame and frame.kind is FrameKind.COMMAND else {}
            op = command.get("op")
            if op == "ping":
                self._pinged = command["vital"]
                self._notify({"event": "pong"})
            elif op == "suspended":
                self._pinged = False
            else:
                return frame

    async def _detach(self, assignment: Assignment) -> None:
        """From now on the end of our input is nobody's, and what we say goes to a file."""
        path = os.path.join(assignment.log_folder, f"agent_{assignment.node_rank}.log")
        try:
            fd = await run_on_disk(os.open, path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o666)
        except OSError as error:
            logger.warning("no log file %s: %s", path, error.strerror)
            fd = os.open(os.devnull, os.O_WRONLY)
        os.dup2(fd, 2)
        os.close(fd)
        self._notify({"event": "detached"})
        self._detached = True

    async def _last_words(
        self, assignment: Assignment, end: dict[str, Any], missing: str
    ) -> dict[str, Any]:
        """The last event: what became of the job or, where the master tells the launcher that, whether this host was lost."""
        if (tie := self._tie) is None:
            return {"event": "end", "lost": ""}
        undecided = "undecided" in end
        decides = tie.is_master and "lost" not in end and not (undecided and tie.is_doubtful)
        has_joined, has_moved = assignment.node_rank < 0, tie.client.view > 0
        if not (decides or has_joined or (has_moved and not undecided)):
            return {"event": "end", "lost": end.get("lost", "")}
        base = Outcome(
            0, "finished", assignment.job_id, assignment.job.name,
            detail=missing, log_dir=assignment.log_folder, restarts=end.get("restarts", 0),
        )  # fmt: skip
        outcome = build_outcome(end, base, end.get("added", ()))
        if decides:
            await _keep(outcome, self._record.peer)
        elif not undecided:
            await self._record.note_end(outcome)
        facts = {
            "decides": decides,
            "lost_hosts": end.get("lost_hosts", []),
            "undecided": undecided,
        }
        return {"event": "end", "outcome": asdict(outcome), **facts}

    # -- what the parts say -------------------------------------------------------------------

    def _emitted(self, assignment: Assignment, event: Message) -> None:
        if event["kind"] in ("master", "voters", "agent", "hosts"):
            self._leave_will(assignment)
        if event["kind"] == "hosts":
            self._record.update(event["nodes"])
        if event["kind"] == "master" and self._tie and self._tie.is_master:
            self._record.inherit(self._tie.ask)
        if event["kind"] == "joined" and self._tie:
            self._record.introduce(self._tie.client.ask)
        if event["kind"] in ("master", "voters", "hosts", "begun", "restarting", "message"):
            self._notify({"event": event["kind"], **event})

    def _log(self, line: str) -> None:
        """From any thread: those that write log files log, too, and the channel is the loop's."""
        event = {"event": "log", "text": line}
        if threading.get_ident() == self._thread:
            self._notify(event)
        else:
            with suppress(RuntimeError):  # the loop has ended
                self._loop.call_soon_threadsafe(self._notify, event)

    def _notify(self, event: dict[str, Any]) -> None:
        if self._detached:
            text = (
                describe_restart(event) if event["event"] == "restarting" else event.get("text", "")
            )
            if event["event"] == "exited":
                text = f"{event['name']} has ended: {text}"
            if text and event["event"] != "log":  # that has its time
                text = f"{time.strftime('%F %T')} {text}"
            if text:  # on a thread: its disk may be full, or hang
                self._log_writer.submit(
                    os.write, 2, f"{text.rstrip()}\n".encode(errors="backslashreplace")
                )
            return
        assert self._channel is not None
        self._channel.send_message(FrameKind.EVENT, event)

    async def _show(self, stream: StreamName, lines: bytes) -> None:
        assert self._channel is not None
        self._channel.send(_KINDS[stream], lines)
        await self._channel.drain()

    def _end_everything(self) -> None:
        """Kill whatever is below us. Blocks for a moment: there is nothing left to serve."""
        self._starter.close()
        left = spawn.kill_descendants(_KILL_TIMEOUT_S)
        for info in left:
            logger.error(
                "process %d (%s) does not die: it is in state %s", info.pid, info.name, info.state
            )


async def _on_terminated(tie: AgentSession, host: str, terminated: asyncio.Event) -> None:
    await terminated.wait()
    await tie.terminated(f"the agent of {host} got SIGTERM", _SIGTERM_HEAD_START_S)
    await asyncio.Event().wait()


async def _keep_lease(tie: AgentSession, job_dir: str) -> None:
    """Let this host's processes change checkpoints for as long as its heartbeats are answered."""
    path = lease.locate(job_dir)
    while True:
        end = await tie.wait_for_lease()
        try:
            await run_on_disk(lease.renew, path, end)
        except TimeoutError:
            pass  # The next heartbeat tries again.
        except OSError:
            # No thread can be started, as when a worker has used up `ulimit -u` for a while.
            lease.renew(path, end)


async def _keep(outcome: Outcome, me: str) -> None:
    """Write the outcome into the log folder, or else beside the job's record."""
    with suppress(OSError):
        return await run_on_disk(store_outcome, outcome, me, timeout_s=_LAST_OUTPUT_S)
    try:
        await run_in_home(partial(jobs.store_outcome_in_home, outcome, me), _LAST_OUTPUT_S)
    except (OSError, ConfigError) as error:
        logger.warning("the outcome could not be written down: %s", error)


def _endpoint(assignment: Assignment) -> Endpoint:
    """Of this agent: in the job's folder, and where others reach this host."""
    peer = f"@agent-{assignment.node_rank}.{secrets.token_hex(4)}"  # no role can be called "@agent"
    address, settings = plan_listening(
        f"ipc://{assignment.job_dir}/agent",
        assignment.address,
        assignment.security,
        assignment.accept_from,
        assignment.port_range,
    )
    transport = HostTransport(peer, address, settings=settings)
    return Endpoint(transport, role="@agent", rank=assignment.node_rank)


def _reception(
    assignment: Assignment, endpoint: Endpoint, control: ControlAccess
) -> AbstractAsyncContextManager[object]:
    """Listens for hosts that join, if the job has an endpoint for that."""
    if assignment.endpoint is None:
        return nullcontext()
    from runtime.agent.rendezvous import Reception

    return Reception(assignment, endpoint, partial(welcome, assignment, control, {}))


def _with_own_env(assignment: Assignment) -> Assignment:
    """With what the launcher could not know: this host's own environment."""
    own = {name: value for name, value in os.environ.items() if not name.startswith("SSH_")}
    return replace(assignment, env={**own, **assignment.env})


def _free_standard_streams() -> None:
    """Nothing of ours, nor a library's print, may come between the frames."""
    null = os.open(os.devnull, os.O_RDWR)
    os.dup2(null, 0)
    os.dup2(2, 1)
    os.close(null)
