"""Which addresses of a host are tried, and what torch is told of the chosen one."""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Mapping, Sequence
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from runtime.errors import RendezvousError
from runtime.launcher.command_line.options import parse_options
from runtime.launcher.connections.addresses import (
    MAX_CANDIDATE_ADDRESSES,
    Candidate,
    ChosenAddresses,
    _warn_of_link_local,
    list_candidates,
)
from runtime.launcher.joining import choose_first_address
from runtime.plan import hostinfo
from runtime.plan.job_setup import JobSettings
from runtime.plan.plan import Host
from runtime.processes.ports import PortChooser

Known = Mapping[str, Sequence[Candidate]]


def known(**hosts: str) -> dict[str, tuple[Candidate, ...]]:
    """Return the candidates by host, as in `h1="10.0.0.1 !192.168.0.1"`. "!" means preferred."""
    found = {}
    for host, text in hosts.items():
        words = text.split()
        named = [word[1:] for word in words if word.startswith("!")]
        listed = [(f"eth{n}", word.removeprefix("!")) for n, word in enumerate(words)]
        found[host] = list_candidates(listed, named)
    return found


def test_private_addresses_go_before_public_and_link_local_ones_and_ipv4_before_ipv6() -> None:
    found = list_candidates(
        [
            (str(n), a)
            for n, a in enumerate(
                [
                    "fe80::1%eth0",
                    "169.254.1.1",
                    "8.8.8.8",
                    "2a00::1",
                    "fd00::1",
                    "100.64.0.1",
                    "10.0.0.1",
                ]
            )
        ]
    )
    assert [each.address for each in found] == [
        "100.64.0.1",
        "10.0.0.1",
        "fd00::1",
        "8.8.8.8",
        "2a00::1",
        "169.254.1.1",
        "fe80::1%eth0",
    ]


def test_what_the_name_of_a_host_stands_for_goes_before_all() -> None:
    found = list_candidates([("eth0", "10.0.0.1"), ("eth1", "8.8.8.8")], {"8.8.8.8", "1.2.3.4"})
    assert [(each.address, each.preferred) for each in found] == [
        ("8.8.8.8", True),
        ("10.0.0.1", False),
    ]


@pytest.mark.parametrize(
    ("iface", "kept"),
    [
        (("ib0",), ["192.168.0.1", "fd00::1"]),
        (("10.0.0.0/8",), ["10.0.0.1"]),
        (("10.0.0.7/8", "fd00::/64"), ["10.0.0.1", "fd00::1"]),
        (("192.168.0.1",), ["192.168.0.1"]),
        (("eth1",), []),
        ((), ["192.168.0.1", "10.0.0.1", "fd00::1"]),
    ],
)
def test_iface_keeps_interfaces_networks_and_addresses(
    iface: tuple[str, ...], kept: list[str]
) -> None:
    found = [("ib0", "192.168.0.1"), ("ib0", "fd00::1"), ("eth0", "10.0.0.1")]
    assert [each.address for each in list_candidates(found, (), iface)] == kept


def test_a_host_with_very_many_addresses_is_tried_at_the_best_of_them() -> None:
    found = [("v6", f"2a00::{n:x}") for n in range(1, 99)] + [("eth0", "10.0.0.1")]
    tried = list_candidates(found)
    assert len(tried) == MAX_CANDIDATE_ADDRESSES
    assert tried[0].address == "10.0.0.1"


def test_gloo_is_told_the_interface_and_nccl_only_a_wish() -> None:
    found = ChosenAddresses({"h1": "10.0.0.1"}, {"h1": "eth0"})
    assert found.build_env("h1") == {"GLOO_SOCKET_IFNAME": "eth0"}
    is_explicit = replace(found, is_explicit=True)
    assert is_explicit.build_env("h1") == {
        "GLOO_SOCKET_IFNAME": "eth0",
        "NCCL_SOCKET_IFNAME": "=eth0",
    }


@pytest.mark.parametrize(
    ("chosen", "named", "interface"),
    [
        ("10.0.0.1", "10.0.0.1", None),
        ("10.0.0.1", "127.0.1.1", "eth0"),
        ("192.168.0.1", "192.168.0.1", "eth0"),
    ],
)
def test_gloo_goes_by_the_hosts_name_if_only_that_leads_to_the_chosen_address(
    monkeypatch: pytest.MonkeyPatch, chosen: str, named: str, interface: str | None
) -> None:
    addresses = [("eth0", "192.168.0.1"), ("eth0", "10.0.0.1")]
    monkeypatch.setattr(hostinfo, "_list_ipv4_addresses", lambda: addresses)
    monkeypatch.setattr(socket, "gethostbyname", lambda _: named)
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "eth0")
    hostinfo.steer_gloo_to(chosen)
    assert os.environ.get("GLOO_SOCKET_IFNAME") == interface


class FirstNodeLink:
    """A link to a host with two networks, for which addresses of the loopback stand."""

    host = Host("first")
    hello = SimpleNamespace(
        addresses=[("docker0", "127.0.0.2"), ("eth0", "127.0.0.3")], ssh_client=""
    )


async def choose_first(port: int, settings: JobSettings) -> str:
    # The name is the loopback's address in a spelling that counts as another host's.
    line = f"--nnodes 1:2 --rdzv-endpoint 127.1:{port} t.py"
    link: Any = FirstNodeLink()
    chosen = await choose_first_address(link, parse_options(line.split(), {}), settings)
    return chosen.interface["first"]


@pytest.mark.may_block
async def test_a_first_node_in_doubt_takes_the_address_that_another_node_reaches() -> None:
    port = PortChooser(None).choose()
    choosing = asyncio.create_task(choose_first(port, JobSettings(fewest=2, join_timeout_s=60)))
    while not choosing.done():
        with socket.socket() as other_node:
            other_node.connect_ex(("127.0.0.3", port))
        await asyncio.sleep(0.01)
    assert await choosing == "eth0"


@pytest.mark.may_block
async def test_a_first_node_that_nobody_reaches_goes_on_only_if_it_may_start_alone() -> None:
    port = PortChooser(None).choose()
    assert await choose_first(port, JobSettings(fewest=1, last_call_s=0.01)) == "docker0"
    with pytest.raises(RendezvousError, match="no other node came"):
        await choose_first(port, JobSettings(fewest=2, join_timeout_s=0.01))


def test_a_link_local_address_is_warned_of_if_its_interface_has_another() -> None:
    routable = Candidate("10.0.0.1", "eth0")
    beside = Candidate("fe80::1%eth0", "eth0")
    alone = Candidate("fe80::2%eth1", "eth1")
    candidates = [routable, beside, alone]
    (warning,) = _warn_of_link_local("h1", beside, candidates)
    assert "gloo and NCCL take 10.0.0.1 (eth0)" in warning
    assert not _warn_of_link_local("h1", routable, candidates)
    assert not _warn_of_link_local("h1", alone, candidates)
