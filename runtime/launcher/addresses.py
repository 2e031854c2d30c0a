"""Chooses the address of each host: the first host listens on all of its own, and the others try them.

An interface that is up says nothing about who can reach it (a docker bridge has the same address on every host).
The first host gets its best address that all reach; each other host the address that it reached that one from.
The agents' part is `probe.py`.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import ip_address, ip_network
from typing import Any, NamedTuple

from runtime.errors import WireError
from runtime.launcher.link import AgentLink, HostsFailed
from runtime.plan.hosts import HostFailure
from runtime.processes.channel import FrameKind

MOST_CANDIDATES = 16
_PATIENCE_S = (0.3, 1.7)
"""The second try is made only if the first one did not reach the address that the user named, or any."""
_REPLY_S, _RESOLVE_S = 5.0, 1.0

_Tried = Mapping[str, Mapping[str, "Candidate | str"]]
"""By host and address of the first host: the address that it was reached from, or why it was not."""


class Candidate(NamedTuple):
    """An address of a host. `preferred`: the user's `addr=`, or what the host's name stands for."""

    address: str
    interface: str = ""
    preferred: bool = False


@dataclass(frozen=True)
class ChosenAddresses:
    """By host name, the address for others and its interface. `accept_from`: where hosts come from.
    `wished`: the user has said which interfaces are to be used."""

    address: Mapping[str, str]
    interface: Mapping[str, str]
    accept_from: tuple[str, ...] = ()
    wished: bool = False

    def variables(self, host: str) -> dict[str, str]:
        """What tells torch's back-ends of it. Gloo would else go by the host's name; NCCL looks for itself
        and may use several interfaces, so only a wish goes before that."""
        name = self.interface[host]
        exact = {"NCCL_SOCKET_IFNAME": f"={name}"}  # a bare name would be a prefix
        return {"GLOO_SOCKET_IFNAME": name} | (exact if self.wished else {})


async def choose_addresses(
    links: Sequence[AgentLink], iface: Sequence[str] = (), port_range: tuple[int, int] | None = None
) -> ChosenAddresses:
    """The addresses of these hosts, among `iface` if that names any. Nothing else may use the links meanwhile.

    Raises `HostsFailed`: hosts without such an address, and those that do not reach the first one.
    """
    found = await asyncio.gather(*(_candidates_of(link, iface) for link in links))
    known = dict(zip(links, found, strict=True))
    if lacking := [_no_address(link, iface) for link in links if not known[link]]:
        raise HostsFailed.from_failures(lacking)
    chosen = {links[0].host.name: found[0][0]}
    if len(links) > 1:
        chosen = await _probe(known, port_range, wished=bool(iface))
    return ChosenAddresses(
        {host: candidate.address for host, candidate in chosen.items()},
        {host: candidate.interface for host, candidate in chosen.items()},
        _sources(links),
        wished=bool(iface),
    )


def list_candidates(
    found: Iterable[tuple[str, str]], named: Collection[str] = (), iface: Sequence[str] = ()
) -> tuple[Candidate, ...]:
    """What to try of a host that has `found`, pairs of (interface, address).

    `named` are addresses that its name stands for; of `iface` (`--iface`: names of interfaces, networks,
    addresses) one must fit, if any is given.
    """
    fitting = [
        Candidate(address, interface, address in named)
        for interface, address in found
        if not iface or any(_fits(interface, address, wanted) for wanted in iface)
    ]
    fitting.sort(key=_kind)
    return tuple(fitting[:MOST_CANDIDATES])


def _fits(interface: str, address: str, wanted: str) -> bool:
    if "/" in wanted:
        return ip_address(address) in ip_network(wanted, strict=False)
    return wanted in (interface, address)


def _kind(candidate: Candidate) -> tuple[bool, int, int]:
    """Sorts named before private before public before link-local addresses, and IPv4 before IPv6."""
    ip = ip_address(candidate.address)
    return not candidate.preferred, 2 if ip.is_link_local else int(ip.is_global), ip.version


async def _candidates_of(link: AgentLink, iface: Sequence[str]) -> tuple[Candidate, ...]:
    assert link.hello is not None
    named: list[str] = []
    with suppress(OSError, UnicodeError, TimeoutError):  # an alias of ssh, or a resolver that hangs
        async with asyncio.timeout(_RESOLVE_S):
            resolve = asyncio.get_running_loop().getaddrinfo
            named = [str(at[0]) for *_, at in await resolve(link.host.addr or link.host.name, None)]
    return list_candidates(link.hello.addresses, named, iface)


def _no_address(link: AgentLink, iface: Sequence[str]) -> HostFailure:
    assert link.hello is not None
    has = ", ".join(f"{address} ({name})" for name, address in link.hello.addresses)
    wanted = f" of --iface {','.join(iface)}" if iface else ""
    return HostFailure(link.host.name, f"no address{wanted}; it has {has or 'none at all'}")


def _sources(links: Iterable[AgentLink]) -> tuple[str, ...]:
    """Every address that a host of the job, or the launcher, may come from."""
    found: dict[str, None] = {}
    for link in links:
        assert link.hello is not None  # else there was no greeting
        found |= dict.fromkeys(address for _, address in link.hello.addresses)
        with suppress(ValueError):  # "", or "UNKNOWN" of an sshd that was reached by a pipe
            found |= dict.fromkeys(filter(ip_address, [link.hello.ssh_client]))
    return tuple(found)


async def _probe(
    known: Mapping[AgentLink, Sequence[Candidate]], ports: tuple[int, int] | None, *, wished: bool
) -> dict[str, Candidate]:
    (first, *others), secret = known, os.urandom(32)
    listen = {"op": "listen", "addresses": [own.address for own in known[first]], "ports": ports}
    reply = await _ask(first, {**listen, "secret": secret})
    targets = [own for own in known[first] if own.address in reply["opened"]]
    if not targets:
        why = ", ".join(f"{address}: {why}" for address, why in reply["refused"].items())
        reason = f"cannot listen on any of its addresses ({why})"
        raise HostsFailed.from_failures([HostFailure(first.host.name, reason, True)])

    async def trial(link: AgentLink, patience: float) -> dict[str, Candidate | str]:
        assert link.hello is not None
        sources = [own.address for own in known[link] if own.preferred or wished]
        sources += [] if wished else [""]
        command = {"op": "try", "targets": reply["opened"], "sources": sources, "secret": secret}
        met = (await _ask(link, {**command, "patience": patience}))["met"]
        own = {at.partition("%")[0]: Candidate(at, name) for name, at in link.hello.addresses}
        return {to: why or own.get(source, known[link][0]) for to, (source, why) in met.items()}

    for patience in _PATIENCE_S:
        trials = await asyncio.gather(*(trial(link, patience) for link in others))
        tried = {link.host.name: met for link, met in zip(others, trials, strict=True)}
        best = max(targets, key=lambda target: len(_reached(tried, target)))
        chosen = _reached(tried, best)
        if len(chosen) == len(others) and best.preferred == targets[0].preferred:
            break
    if missing := [host for host in tried if host not in chosen]:
        raise HostsFailed.from_failures(
            [_apart(host, first.host.name, targets, tried) for host in missing]
        )
    return {first.host.name: best, **chosen}


def _reached(tried: _Tried, target: Candidate) -> dict[str, Candidate]:
    met = {host: trials[target.address] for host, trials in tried.items()}
    return {host: source for host, source in met.items() if isinstance(source, Candidate)}


def _apart(host: str, first: str, targets: Sequence[Candidate], tried: _Tried) -> HostFailure:
    met = ((target, tried[host][target.address]) for target in targets)
    words = (f"{to.address} ({to.interface}): {why}" for to, why in met if isinstance(why, str))
    return HostFailure(host, f"it cannot reach {first} at {', '.join(words)}", True)


async def _ask(link: AgentLink, command: dict[str, Any]) -> dict[str, Any]:
    link.channel.send_message(FrameKind.COMMAND, command)
    try:
        async with asyncio.timeout(_REPLY_S + command.get("patience", 0)):
            while (frame := await link.channel.receive()) is not None:
                if (message := frame.unpack()).get("event") == "probed":
                    return message
        reason = f"its agent ended: {link.get_last_stderr_line()}"
    except TimeoutError:
        reason = f"its agent gave no answer within {_REPLY_S:g} s"
    except WireError as error:
        reason = str(error)
    raise HostsFailed.from_failures([HostFailure(link.host.name, reason, True)])
