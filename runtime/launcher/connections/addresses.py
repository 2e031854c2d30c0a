"""Chooses each host's IP address by trying: the first host listens, and the others connect to it.

That an interface is up says nothing about who can reach it. A docker bridge, for example, has the
same address on every host. So the first host gets its best address that all others reach, and each
other host gets the address from which it reached that one. `agent/probe.py` is the agents' side.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from ipaddress import ip_address, ip_network
from typing import NamedTuple

from runtime.agent.messages import AgentEvent, ConnectCommand, ListenCommand, ProbedEvent
from runtime.errors import WireError
from runtime.launcher.connections.dial import HOSTS_AT_ONCE
from runtime.launcher.connections.link import AgentLink, HostsFailed
from runtime.plan.hostinfo import list_interfaces
from runtime.plan.hosts import HostFailure
from runtime.processes.channel import FrameKind

MAX_CANDIDATE_ADDRESSES = 16
"""At most this many addresses of a host are tried."""
_CONNECT_TIMEOUTS_S = (0.3, 1.7)
"""The time limit of each round of connection attempts.

The second round takes place only if some host has not reached the preferred address in the first,
or only a link-local one.
"""
_ANSWER_TIMEOUT_S = 5.0
_RESOLVE_TIMEOUT_S = 1.0


class Candidate(NamedTuple):
    """An address of a host that the job might use."""

    address: str
    interface: str = ""
    preferred: bool = False
    """The user's `addr=`, or else the host's name, resolves to this address."""


_AttemptsByTarget = Mapping[str, Candidate | str]
"""One host's results by target address: the source address that reached it, or why none did."""


@dataclass(frozen=True)
class ChosenAddresses:
    """The address and the network interface that each host uses, by the host's name."""

    address: Mapping[str, str]
    interface: Mapping[str, str]
    accept_from: tuple[str, ...] = ()
    """All addresses from which the job's hosts and its launcher may connect."""
    is_explicit: bool = False
    """The user has chosen the interfaces with `--iface`."""
    warnings: tuple[str, ...] = ()

    def build_env(self, host: str) -> dict[str, str]:
        """Return the variables that tell torch's backends which interface to use on `host`."""
        interface = self.interface[host]
        # Always name the interface for Gloo, which would otherwise choose it by resolving the
        # host's name.
        env = {"GLOO_SOCKET_IFNAME": interface}
        # Name it for NCCL only if the user has chosen it. NCCL finds interfaces by itself, and may
        # use several.
        if self.is_explicit:
            # The "=" asks for an exact match. Without it, NCCL takes the name as a prefix.
            env["NCCL_SOCKET_IFNAME"] = f"={interface}"
        return env


async def choose_addresses(
    links: Sequence[AgentLink], iface: Sequence[str] = (), port_range: tuple[int, int] | None = None
) -> ChosenAddresses:
    """Choose an address for each host, among `iface` if that is given.

    Nothing else may use the links meanwhile. Raise `HostsFailed` for hosts that have no fitting
    address, and for those that cannot reach the first host.
    """
    candidate_lists = await _run_in_turns(partial(find_candidates, link, iface) for link in links)
    candidates = dict(zip(links, candidate_lists, strict=True))
    failures = [_explain_no_address(link, iface) for link in links if not candidates[link]]
    if failures:
        raise HostsFailed.from_failures(failures)

    is_explicit = bool(iface)
    if len(links) == 1:
        chosen = {links[0].host.name: candidates[links[0]][0]}
    else:
        chosen = await _probe_addresses(candidates, port_range, is_explicit)
    return ChosenAddresses(
        address={host: candidate.address for host, candidate in chosen.items()},
        interface={host: candidate.interface for host, candidate in chosen.items()},
        accept_from=_list_source_addresses(links),
        is_explicit=is_explicit,
        warnings=_warn_of_link_local(
            links[0].host.name, chosen[links[0].host.name], candidates[links[0]]
        ),
    )


def _warn_of_link_local(
    host: str, chosen: Candidate, candidates: Sequence[Candidate]
) -> tuple[str, ...]:
    """Return a warning for each address that gloo and NCCL would prefer to a link-local one."""
    if not ip_address(chosen.address).is_link_local:
        return ()
    return tuple(
        f"the job reaches {host} at the link-local address {chosen.address}, but gloo and NCCL "
        f"take {other.address} ({other.interface}), and hang if that does not answer: "
        "open the firewall between the hosts, or choose another network with --iface"
        for other in candidates
        if other.interface == chosen.interface and not ip_address(other.address).is_link_local
    )


async def _run_in_turns[T](steps: Iterable[Callable[[], Awaitable[T]]]) -> list[T]:
    """Run a step for each host, a few at once, so that no time limit is spent on other hosts."""
    turns = asyncio.Semaphore(HOSTS_AT_ONCE)

    async def run_in_turn(step: Callable[[], Awaitable[T]]) -> T:
        async with turns:
            return await step()

    return await asyncio.gather(*map(run_in_turn, steps))


def list_candidates(
    addresses: Iterable[tuple[str, str]], preferred: Collection[str] = (), iface: Sequence[str] = ()
) -> tuple[Candidate, ...]:
    """Return the addresses of a host that the job might use, the best first.

    If `iface` names any interfaces, networks or addresses, a candidate must match one of them.
    """
    candidates = [
        Candidate(address, interface, address in preferred)
        for interface, address in addresses
        if not iface or any(_matches_iface(interface, address, choice) for choice in iface)
    ]
    candidates.sort(key=_compute_candidate_sort_key)
    return tuple(candidates[:MAX_CANDIDATE_ADDRESSES])


def _matches_iface(interface: str, address: str, choice: str) -> bool:
    if "/" in choice:
        return ip_address(address) in ip_network(choice, strict=False)
    return choice in (interface, address)


def _compute_candidate_sort_key(candidate: Candidate) -> tuple[bool, bool, bool, int]:
    """Return the sort key: preferred, then private, public and link-local; IPv4 before IPv6."""
    ip = ip_address(candidate.address)
    return not candidate.preferred, ip.is_link_local, ip.is_global, ip.version


async def find_candidates(link: AgentLink, iface: Sequence[str]) -> tuple[Candidate, ...]:
    """Return a host's candidates, preferring the addresses to which its name resolves."""
    assert link.hello is not None
    preferred = await resolve_name(link.host.addr or link.host.name, _RESOLVE_TIMEOUT_S)
    return list_candidates(link.hello.addresses, preferred, iface)


async def resolve_own_names(iface: Sequence[str]) -> tuple[str, ...]:
    """Return `iface` with addresses in place of this host's names, which --local-addr may give."""
    interfaces = list_interfaces()
    own_addresses = {address for _, address in interfaces}
    choices = []
    for choice in iface:
        is_known = "/" in choice or any(choice in interface for interface in interfaces)
        addresses = [] if is_known else await resolve_name(choice, _RESOLVE_TIMEOUT_S)
        if not addresses or choice in addresses:
            choices.append(choice)
        elif own_addresses.intersection(addresses):
            choices += sorted(own_addresses.intersection(addresses))
        elif not all(ip_address(address).is_loopback for address in addresses):
            # This name belongs to another host. Keep it, so that a later check refuses it.
            choices.append(choice)
    return tuple(choices)


async def resolve_name(name: str, timeout_s: float) -> list[str]:
    """Return the IP addresses of a host name, or none if it cannot be resolved in time."""
    # Ignore a failure, since the name may be only an alias in ssh's configuration. Limit the time,
    # since the resolver may hang.
    with suppress(OSError, UnicodeError, TimeoutError):
        async with asyncio.timeout(timeout_s):
            entries = await asyncio.get_running_loop().getaddrinfo(name, None)
        return [str(socket_address[0]) for *_, socket_address in entries]
    return []


def _explain_no_address(link: AgentLink, iface: Sequence[str]) -> HostFailure:
    assert link.hello is not None
    problem = "no address"
    if iface:
        problem += f" of --iface {','.join(iface)}"
    available = ", ".join(f"{address} ({interface})" for interface, address in link.hello.addresses)
    return HostFailure(link.host.name, f"{problem}; it has {available or 'none at all'}")


def _list_source_addresses(links: Iterable[AgentLink]) -> tuple[str, ...]:
    """Return every address from which a host of the job, or the launcher, may connect."""
    addresses = []
    for link in links:
        assert link.hello is not None
        addresses += [address for _, address in link.hello.addresses]
        # Add the launcher's address as sshd has seen it, if that is an IP address. It is "" without
        # ssh, and "UNKNOWN" if sshd was reached through a pipe.
        with suppress(ValueError):
            ip_address(link.hello.ssh_client)
            addresses.append(link.hello.ssh_client)
    return tuple(dict.fromkeys(addresses))


async def _probe_addresses(
    candidates: Mapping[AgentLink, Sequence[Candidate]],
    port_range: tuple[int, int] | None,
    is_explicit: bool,
) -> dict[str, Candidate]:
    """Let all hosts connect to the first one, and return the address that each host should use."""
    first, *others = candidates
    secret = os.urandom(32)
    port_by_address = await _start_listening(first, candidates[first], port_range, secret)
    targets = [target for target in candidates[first] if target.address in port_by_address]

    for timeout_s in _CONNECT_TIMEOUTS_S:
        connecting = []
        for link in others:
            sources = _choose_source_addresses(candidates[link], is_explicit)
            command = ConnectCommand(port_by_address, sources, secret, timeout_s)
            connecting.append(partial(_try_connecting, link, command, candidates[link][0]))
        results = await _run_in_turns(connecting)
        attempts = {link.host.name: result for link, result in zip(others, results, strict=True)}

        # Choose the address that most hosts have reached. `targets` has the best address first, and
        # on a tie `max` returns the first.
        best = max(targets, key=lambda target: len(_find_hosts_that_reached(attempts, target)))
        source_by_host = _find_hosts_that_reached(attempts, best)
        if (
            len(source_by_host) == len(others)
            and best.preferred == targets[0].preferred
            and not ip_address(best.address).is_link_local
        ):
            break

    failures = [
        _explain_unreached_first_host(host, first.host.name, targets, attempts[host])
        for host in attempts
        if host not in source_by_host
    ]
    if failures:
        raise HostsFailed.from_failures(failures)
    return {first.host.name: best, **source_by_host}


async def _start_listening(
    link: AgentLink,
    candidates: Sequence[Candidate],
    port_range: tuple[int, int] | None,
    secret: bytes,
) -> dict[str, int]:
    """Make a host listen on its candidates, and return the port for each address that works."""
    addresses = [candidate.address for candidate in candidates]
    answer = await _ask_agent(link, ListenCommand(addresses, port_range, secret))
    if not answer.opened:
        errors = ", ".join(f"{address}: {error}" for address, error in answer.refused.items())
        reason = f"cannot listen on any of its addresses ({errors})"
        raise HostsFailed.from_failures([HostFailure(link.host.name, reason, unreachable=True)])
    return answer.opened


def _choose_source_addresses(candidates: Sequence[Candidate], is_explicit: bool) -> list[str]:
    """Return the addresses that a host should connect from. "" lets its kernel choose."""
    if is_explicit:
        return [candidate.address for candidate in candidates]
    return [*(candidate.address for candidate in candidates if candidate.preferred), ""]


async def _try_connecting(
    link: AgentLink, command: ConnectCommand, fallback: Candidate
) -> _AttemptsByTarget:
    """Make a host try to connect to each target address, and return the result of each attempt.

    `fallback` is reported as the source if the host has connected from an address that it did not
    list.
    """
    assert link.hello is not None
    answer = await _ask_agent(link, command, command.timeout_s)
    # Key the addresses without their IPv6 scope, such as "%eth0", since the agent reports its
    # source address without it.
    own_addresses = {
        address.partition("%")[0]: Candidate(address, interface)
        for interface, address in link.hello.addresses
    }
    return {
        target: error or own_addresses.get(source, fallback)
        for target, (source, error) in answer.attempts.items()
    }


def _find_hosts_that_reached(
    attempts: Mapping[str, _AttemptsByTarget], target: Candidate
) -> dict[str, Candidate]:
    """Return the source address of each host that has reached `target`."""
    results = {host: host_attempts[target.address] for host, host_attempts in attempts.items()}
    return {host: result for host, result in results.items() if isinstance(result, Candidate)}


def _explain_unreached_first_host(
    host: str, first_host: str, targets: Sequence[Candidate], attempts: _AttemptsByTarget
) -> HostFailure:
    """Return the failure of a host that cannot reach the first host, with each address tried."""
    errors = [
        f"{target.address} ({target.interface}): {attempts[target.address]}"
        for target in targets
        if isinstance(attempts[target.address], str)
    ]
    reason = f"it cannot reach {first_host} at {', '.join(errors)}"
    return HostFailure(host, reason, unreachable=True)


async def _ask_agent(
    link: AgentLink, command: ListenCommand | ConnectCommand, duration_s: float = 0.0
) -> ProbedEvent:
    """Send an agent a command that may take `duration_s`, and return the agent's answer.

    Raise `HostsFailed` if that fails.
    """
    link.channel.send_message(FrameKind.COMMAND, command)
    try:
        async with asyncio.timeout(_ANSWER_TIMEOUT_S + duration_s):
            while (frame := await link.channel.receive()) is not None:
                event = frame.decode(AgentEvent)
                if isinstance(event, ProbedEvent):
                    return event
        reason = f"its agent ended: {link.get_last_stderr_line()}"
    except TimeoutError:
        reason = f"its agent gave no answer within {_ANSWER_TIMEOUT_S:g} s"
    except WireError as error:
        reason = str(error)
    raise HostsFailed.from_failures([HostFailure(link.host.name, reason, unreachable=True)])
