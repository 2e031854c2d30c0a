"""Inject each kind of hang into a job of three roles, and check the verdict that comes unasked.

How soon it comes is left to `python -m tests.hangs`, since that depends on the machine's load.
"""

import pytest

from tests.hangs.healthy import has_alarm, run_healthy_job
from tests.hangs.injections import FAULTS, inject_faults

pytestmark = pytest.mark.timeout(900)

_LIMIT_S = 3
_ON_THREE_HOSTS = {"stopped", "loader", "lock holder", "reward holds GIL", "circle", "other group"}


def assert_all_right(faults, folder, hosts=None):
    results = list(inject_faults(faults, folder, seed=1, limit_s=_LIMIT_S, hosts=hosts))
    assert len(results) == len(faults)
    wrong = [f"{result.describe()}\n{result.screen}" for result in results if result.mistakes]
    assert not wrong, "\n".join(wrong)
    return results


def test_the_victim_and_its_line_are_named_on_one_host(tmp_path):
    assert_all_right([fault for fault in FAULTS if fault.name not in _ON_THREE_HOSTS], tmp_path)


def test_the_victim_and_its_line_are_named_on_three_hosts(tmp_path, hosts):
    assert_all_right([fault for fault in FAULTS if fault.name in _ON_THREE_HOSTS], tmp_path, hosts)


def test_without_the_recorder_the_stacks_give_the_verdict_and_it_says_so(tmp_path, monkeypatch):
    monkeypatch.setenv("TORCH_FR_BUFFER_SIZE", "0")
    (result,) = assert_all_right([fault for fault in FAULTS if fault.name == "socket"], tmp_path)
    assert "only stacks show the collectives here" in result.screen


def test_a_slow_first_step_an_evaluation_and_an_idle_server_are_no_alarm(tmp_path):
    screen = run_healthy_job(tmp_path, pauses=2, limit_s=7)
    assert "finished in" in screen
    assert not has_alarm(screen), screen
