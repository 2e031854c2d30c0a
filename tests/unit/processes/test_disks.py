"""How the small files of a job are replaced."""

import os
import stat
from pathlib import Path

import pytest

from runtime.processes.disks import replace_file


def test_a_replaced_file_has_the_new_content_and_mode(tmp_path: Path) -> None:
    path = tmp_path / "record"
    path.write_bytes(b"old")
    replace_file(str(path), b"new", mode=0o600)
    assert path.read_bytes() == b"new"
    assert stat.S_IMODE(path.stat().st_mode) == 0o600


def test_a_failure_leaves_no_draft(tmp_path: Path) -> None:
    (tmp_path / "record").mkdir()
    with pytest.raises(IsADirectoryError):
        replace_file(str(tmp_path / "record"), b"new")
    assert os.listdir(tmp_path) == ["record"]
