"""Which addresses of a host are tried, and what torch is told of the chosen one."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

import pytest

from runtime.launcher.addresses import (
    MAX_CANDIDATE_ADDRESSES,
    Candidate,
    ChosenAddresses,
    list_candidates,
)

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
