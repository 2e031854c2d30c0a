"""The files of a job that belong to another user. Only root can make such files."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from runtime.errors import ConfigError
from runtime.status import jobs
from tests.unit.status.job_files import endpoint, home

__all__ = ["home"]  # a fixture


@pytest.mark.skipif(os.getuid() != 0, reason="only root can give files away")
@pytest.mark.parametrize("what", ["", "endpoint.json"])
def test_what_belongs_to_another_user_is_refused(home: Path, what: str) -> None:
    jobs.register(endpoint())
    os.chown(home / "j1" / what, 12345, 12345)
    with pytest.raises(ConfigError, match="belongs to user 12345"):
        jobs.read("j1")
