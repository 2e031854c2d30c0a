"""What `--sync` says of an ssh that works, to a host whose login shell does not. (With real hosts:
test_sync.py.)
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from pathlib import Path

import pytest

from runtime.launcher.connections.link import HostsFailed
from runtime.launcher.connections.ssh import DialSettings
from runtime.launcher.connections.sync import sync_directory
from runtime.launcher.run import _sync_files
from runtime.plan.plan import Host


@pytest.mark.parametrize("printed", ["", "echo '{} bye'"])
def test_an_answer_that_is_no_list_of_files_is_a_failure_of_the_host(
    printed: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ssh = tmp_path / "ssh"
    ssh.write_text(f"#!/bin/sh\n{printed}\n")
    ssh.chmod(0o700)
    monkeypatch.setenv("PATH", str(tmp_path))  # no rsync either
    with pytest.raises(HostsFailed, match=r"host h1: cannot copy .* its login shell"):
        asyncio.run(
            sync_directory([Host("h1", local=False)], str(tmp_path), DialSettings("python", "/"))
        )


def test_a_launch_goes_on_without_unreachable_hosts_but_not_without_the_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ssh = tmp_path / "ssh"
    ssh.write_text('#!/bin/sh\ncase "$*" in *gone-host*) exit 255;; esac\nexit 1\n')
    ssh.chmod(0o700)
    monkeypatch.setenv("PATH", str(tmp_path))
    here = Host("here", local=True)
    gone = Host("gone-host", local=False)
    full = Host("full-host", local=False)
    unreachable = []

    def sync(*hosts: Host) -> Sequence[Host]:
        settings = DialSettings("python", "/")
        return asyncio.run(_sync_files(hosts, str(tmp_path), settings, unreachable))

    assert sync(here, gone) == [here]
    assert [failure.host for failure in unreachable] == ["gone-host"]
    with pytest.raises(HostsFailed, match="host gone-host: "):
        sync(gone)
    with pytest.raises(HostsFailed, match="host full-host: cannot copy"):
        sync(here, full)
