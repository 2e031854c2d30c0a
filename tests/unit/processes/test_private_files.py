"""Which outputs only this user can read."""

import os
from tempfile import NamedTemporaryFile

from runtime.processes.private_files import is_private_file


def test_a_file_is_private_by_its_own_mode():
    with NamedTemporaryFile(dir="/tmp") as file:
        assert is_private_file(file.fileno())
        os.chmod(file.name, 0o640)
        assert not is_private_file(file.fileno())


def test_a_file_is_private_by_a_folder_above_it(tmp_path):
    tmp_path.chmod(0o700)
    with open(tmp_path / "out", "w") as file:
        os.chmod(file.name, 0o644)
        assert is_private_file(file.fileno())


def test_a_pipe_may_lead_anywhere():
    read_end, write_end = os.pipe()
    with open(read_end), open(write_end, "w"):
        assert not is_private_file(write_end)
