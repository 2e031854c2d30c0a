"""How findings are shown."""

import pytest

from runtime.check.records import Check, Finding, Status
from runtime.check.table import compress_hosts, render, summarize
from runtime.plan.hosts import parse_hosts

HOSTS = [f"gpu{number:02}" for number in range(1, 65)]


def test_hosts_share_a_row_and_failures_stand_first():
    findings = [Finding(Check.SSH, name, Status.OK, "reached") for name in HOSTS[:-1]]
    findings.append(Finding(Check.SSH, "gpu64", Status.FAILED, "refused", "Try ssh."))
    for number, name in enumerate(HOSTS):
        findings.append(
            Finding(Check.ALL_REDUCE, name, Status.OK, "NCCL", "", 400 + number, "GB/s")
        )

    assert render(findings, 80).splitlines() == [
        "check                 result  hosts       details",
        "ssh                   FAILED  gpu64       refused",
        "                      ok      gpu[01-63]  reached",
        "all-reduce in a host  ok      all 64      400 to 463 GB/s (NCCL)",
        "",
        "What to do",
        "- ssh: Try ssh.",
    ]
    assert summarize(findings) == "1 check failed"


@pytest.mark.parametrize("width", [80, 120])
def test_64_hosts_that_all_fail_differently_fit_a_screen(width):
    names = [f"ip-10-0-{number}-{number * 3}" for number in range(64)]
    findings = [
        Finding(Check.SSH, name, Status.FAILED, f"connect to host {name}: refused", "Try ssh.")
        for name in names
    ]

    lines = render(findings, width).splitlines()
    assert len(lines) < 20
    assert max(map(len, lines)) <= width
    assert sum("60 more" in line for line in lines) == 1
    assert sum("Try ssh." in line for line in lines) == 1


def test_what_a_host_says_is_cut_and_cannot_steer_the_terminal():
    text = render([Finding(Check.CALL, "a", Status.FAILED, "\x1b[2J" + "word " * 1000)], 100)

    assert "\x1b" not in text
    assert len(text.splitlines()) < 10


def test_warnings_do_not_fail():
    findings = [Finding(Check.SHM, name, Status.WARNING, "") for name in HOSTS]
    assert summarize(findings) == "passed, with 1 warning"


@pytest.mark.parametrize(
    ("names", "expected"),
    [
        ("gpu08 gpu09 gpu10 gpu12", "gpu[08-10], gpu12"),
        ("n9 n10 head", "n[9-10], head"),
        ("r1n1.lab r1n2.lab r2n3.lab", "r1n[1-2].lab, r2n3.lab"),
        ("10.0.0.1 10.0.0.2", "10.0.0.[1-2]"),
    ],
)
def test_ranges_of_hosts_can_be_given_to_the_launcher(names, expected):
    assert compress_hosts(names.split()) == expected
    assert [host.name for host in parse_hosts(expected)] == names.split()
