"""The key with which nodes recognize each other, and which launches need one."""

import stat
from concurrent.futures import ThreadPoolExecutor

import pytest

from runtime.errors import ConfigError
from runtime.launcher.command_line.options import parse_options
from runtime.launcher.facts import gather_facts
from runtime.plan.job_key import is_whole_key, load_default_key

NO_HOME = "/proc/no-home"


@pytest.fixture
def key_file(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("RUNTIME_JOB_KEY", raising=False)
    return tmp_path / ".runtime" / "job.key"


def find_key(line):
    return gather_facts(parse_options(f"{line} t.py".split(), {})).job_key


def test_nodes_that_start_at_once_get_one_private_key(key_file):
    with ThreadPoolExecutor(32) as pool:
        (key,) = set(pool.map(lambda _: load_default_key(), range(32)))
    assert is_whole_key(key)
    assert list(key_file.parent.iterdir()) == [key_file]
    assert stat.S_IMODE(key_file.stat().st_mode) == 0o600


@pytest.mark.parametrize(
    ("text", "mode", "words"), [("", 0o600, "no whole key"), ("a" * 64, 0o644, "mode is 0644")]
)
def test_a_key_that_others_could_know_is_refused(key_file, text, mode, words):
    key_file.parent.mkdir()
    key_file.write_text(text)
    key_file.chmod(mode)
    with pytest.raises(ConfigError, match=f"{words}.*remove it.*RUNTIME_JOB_KEY"):
        load_default_key()


@pytest.mark.parametrize("blank", ["", " \n"])
def test_a_blank_variable_is_no_key(key_file, monkeypatch, blank):
    monkeypatch.setenv("RUNTIME_JOB_KEY", blank)
    assert find_key("--nnodes 2 --rdzv-endpoint a") == key_file.read_text().strip()


@pytest.mark.parametrize(
    "line", ["-n 2", "--nnodes 1 --rdzv-endpoint a", "--nnodes 2 --rdzv-endpoint a --dry-run"]
)
def test_a_launch_that_meets_no_other_stores_no_key(key_file, line):
    assert find_key(line) == ""
    assert not key_file.parent.exists()


@pytest.mark.usefixtures("key_file")
def test_without_a_home_only_a_job_that_needs_several_nodes_needs_the_variable(monkeypatch):
    monkeypatch.setenv("HOME", NO_HOME)
    assert is_whole_key(find_key("--nnodes 1:4 --rdzv-endpoint a"))
    with pytest.raises(ConfigError, match=f"{NO_HOME}.*RUNTIME_JOB_KEY"):
        find_key("--nnodes 2 --rdzv-endpoint a")
    monkeypatch.setenv("RUNTIME_JOB_KEY", "k\n")
    assert find_key("--nnodes 2 --rdzv-endpoint a") == "k"
