"""Play all other processes of a job, around the real agent that is its master.

The scripts of `scale_job.py` say what agents and workers ask. This module carries their requests,
and adds what only a whole agent needs: heartbeats, voters, and hosts that answer its calls.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import Any

from bench import scale_hosts
from bench.scale_job import FIRST_AGENT, Script, ScriptedJob, list_ranks, name_agent
from bench.scale_loop import CpuTimeLoop
from bench.scale_network import MadeUpNetwork
from runtime.agent.inspection import look_messages
from runtime.base.messages import decode, encode, get_tag
from runtime.control import messages
from runtime.control.directory import LookUpName
from runtime.control.membership.messages import GetDesiredState, GetUpdate
from runtime.control.replica import ELECTION_S
from runtime.control.replica_messages import (
    Append,
    AppendAck,
    LogPosition,
    ReplicaMessage,
    RequestVote,
    Vote,
)
from runtime.control.state_machine import CallId

MASTER = "@agent-0.master"
"""The real agent. The made-up workers of its host report through the client `FIRST_AGENT`."""

_HEARTBEAT_INTERVAL_S = 1.0
_ENDLESS_REQUESTS = frozenset(map(get_tag, (GetDesiredState, GetUpdate, messages.Heartbeat)))
"""The requests that a client repeats for as long as it lives."""


class Cluster(ScriptedJob):
    """The made-up agents and workers of a job."""

    def __init__(self, hosts: int, loop: CpuTimeLoop) -> None:
        super().__init__(hosts)
        self.network = MadeUpNetwork(loop, MASTER, self._serve_call, self._receive_result)
        self.training = scale_hosts.Training(self.world)
        self.join_count = 0
        self.longest_heartbeat_wait_s = 0.0
        self._loop = loop
        self._pause_count = 0
        self._open_commands: dict[str, dict[int, messages.Command]] = {}
        self._awaited_calls: set[CallId] = set()
        """The open commands, except the endless ones."""
        self._heartbeats_sent_at: dict[int, float] = {}
        """By node, when its unanswered heartbeat was sent."""
        self._views = [0] * hosts
        """The newest view that each agent knows."""
        self._log_positions = [LogPosition(-1, 0)] * hosts
        self._last_append: Append | None = None
        self._voters_heard_at: dict[int, float] = {}

        self._inspectors = []
        self._inspector_handlers: list[Callable[..., Awaitable[Any]]] = []
        endpoint = SimpleNamespace(
            export=lambda _, handler: self._inspector_handlers.append(handler)
        )
        for node in range(hosts):
            self._inspectors.append(scale_hosts.MadeUpInspector(endpoint, node, self.training))

    @property
    def is_settled(self) -> bool:
        """Return whether all scripts have ended, or only wait for news."""
        return not self._pause_count and not self._awaited_calls

    def has_answered_heartbeats(self, sent_before: float) -> bool:
        """Return whether the hosts that stay have the answers to all heartbeats until then."""
        return all(
            sent_at >= sent_before or name_agent(node) in self.ending_clients
            for node, sent_at in self._heartbeats_sent_at.items()
        )

    # -- calls to the master ----------------------------------------------------------------------

    def _submit(self, call: CallId, command: messages.Command) -> None:
        self._open_commands.setdefault(call.client, {})[call.id] = command
        is_envelope = isinstance(command, messages.Envelope)
        if not (is_envelope and command.request["op"] in _ENDLESS_REQUESTS):
            self._awaited_calls.add(call)
        self.network.call_agent(call.client, call.id, "control.ask", call.id, encode(command))

    def _receive_result(self, client: str, number: int, result: Any) -> None:
        if self._open_commands.get(client, {}).pop(number, None) is None:
            return  # This was the message of a replica.
        call = CallId(client, number)
        self._awaited_calls.discard(call)
        outcome = decode(result, messages.Outcome)
        if isinstance(outcome, messages.Failed):
            self._receive_error(call, messages.decode_error(outcome.error))
        else:
            self._receive_answer(call, outcome.value)

    def _pause(self, seconds: float, resume: Callable[[], None]) -> None:
        def end_pause() -> None:
            self._pause_count -= 1
            resume()

        self._pause_count += 1
        self._loop.call_later(seconds, end_pause)

    def _disconnect(self, client: str) -> None:
        self.network.disconnect(client)
        self._scripts.pop(client, None)
        for number in self._open_commands.pop(client, {}):
            self._awaited_calls.discard(CallId(client, number))

    def _register_agent(self, node: int) -> Script:
        yield from super()._register_agent(node)
        self.send(name_agent(node), LookUpName("@record"))
        self._send_heartbeat(node)

    def _join(self, rank: int) -> Script:
        yield from super()._join(rank)
        self.join_count += 1

    def _send_heartbeat(self, node: int) -> None:
        """Send an agent's heartbeat, and the next one when that is answered and due."""

        def wait_for_answer() -> Script:
            self._heartbeats_sent_at[node] = self._loop.time()
            yield messages.Heartbeat(scale_hosts.read_steps(node))
            waited_s = self._loop.time() - self._heartbeats_sent_at.pop(node)
            self.longest_heartbeat_wait_s = max(self.longest_heartbeat_wait_s, waited_s)
            self._loop.call_later(_HEARTBEAT_INTERVAL_S - waited_s, self._send_heartbeat, node)

        if name_agent(node) not in self.ending_clients:
            self.run(name_agent(node), wait_for_answer())

    # -- calls of the master ----------------------------------------------------------------------

    async def _serve_call(self, agent: str, method: str, args: list[Any]) -> Any:
        node = int(agent.removeprefix("@agent-").partition(".")[0])
        match method:
            case look_messages.METHOD:
                return await self._inspector_handlers[node](*args)
            case "agent.processes":
                return encode(self._inspectors[node].describe_processes())
            case "control.replica":
                return self._receive_replica_message(node, decode(args[1], ReplicaMessage))
            case "control.ask" | "control.cancelled":
                # The agent asks the master of `depose_master`, which has died.
                return await asyncio.Event().wait()
        raise NotImplementedError(f"a made-up agent has no method {method}")

    # -- replicas ---------------------------------------------------------------------------------

    @property
    def follows_new_master(self) -> bool:
        """Return whether all other agents have heard of the election after `depose_master`."""
        return all(self._views[1:])

    def depose_master(self) -> None:
        """Let another voter become the master and die at once, so that the agent is elected."""
        last = self._last_append
        assert last is not None
        successor = next(voter for voter in last.voters if voter != MASTER)
        append = Append(successor, last.view + 1, last.position, last.voters, 0, 0, last.log_time)
        self._send_replica_message(append)

    def _receive_replica_message(self, node: int, message: ReplicaMessage) -> None:
        agent = name_agent(node)
        if isinstance(message, RequestVote):
            self._voters_heard_at.clear()  # The agent was rightly silent, since it was deposed.
            vote = Vote(agent, message.view, message.is_pre_vote, is_granted=True)
            self._send_replica_message(vote)
        elif isinstance(message, Append):
            self._last_append = message
            if agent in message.voters:
                self._check_silence_of_master(node)
            self._acknowledge(node, message)
            if message.view > self._views[node]:
                self._views[node] = message.view
                self._reconnect_host(node)

    def _check_silence_of_master(self, voter: int) -> None:
        now = self._loop.time()
        silence_s = now - self._voters_heard_at.get(voter, now)
        self._voters_heard_at[voter] = now
        assert silence_s < ELECTION_S, f"a voter would have called an election: {silence_s:.1f} s"

    def _acknowledge(self, node: int, append: Append) -> None:
        if append.snapshot is not None or append.entries:
            self._log_positions[node] = append.position
        position = self._log_positions[node]
        ack = AppendAck(
            sender=name_agent(node),
            view=append.view,
            append_view=append.view,
            append_number=append.number,
            position=position,
            round=append.round if position >= append.position else 0,
        )
        self._send_replica_message(ack)

    def _send_replica_message(self, message: ReplicaMessage) -> None:
        agent = message.sender
        self.last_numbers[agent] += 1
        number = self.last_numbers[agent]
        self.network.call_agent(agent, number, "control.replica", None, encode(message))

    def _reconnect_host(self, node: int) -> None:
        """Let a host's processes send their open commands again, on new links."""
        if node in self._heartbeats_sent_at:
            # Count the wait for the new master only. An agent's lease is extended by the election.
            self._heartbeats_sent_at[node] = self._loop.time()
        clients = [name_agent(node), *(self.peers[rank] for rank in list_ranks(node))]
        if node == 1:
            # The first host gets no message from its own agent, so let it follow with this one.
            clients += [FIRST_AGENT, *(self.peers[rank] for rank in list_ranks(0))]
        for client in clients:
            self.network.disconnect(client)
            for number, command in list(self._open_commands[client].items()):
                self._submit(CallId(client, number), command)
