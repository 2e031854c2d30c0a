"""The turns of the benchmark that needs hosts: that they work, not what they find."""

from __future__ import annotations

from pathlib import Path

from bench import launch_hosts
from tests.support.hosts import Hosts


def test_a_launch_on_hosts_and_what_it_is_compared_with_work(hosts: Hosts, tmp_path: Path) -> None:
    for argv in (launch_hosts.make_launch_argv, launch_hosts.make_ssh_argv):
        found = launch_hosts.measure(hosts, argv(tmp_path), tmp_path)
        assert 0 < found["first line, s"] <= found["first line of all, s"] <= found["exit, s"]
