"""Which failure was the first: by kind, then by time."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from runtime.control.failures import (
    EXIT_HEAD_START_S,
    Death,
    find_first_failure,
    find_root_cause,
    sort_causes_first,
)


def failure(name: str, at: float, *, signal: int = 0, kind: str = "", text: str = "") -> Death:
    error: dict[str, Any] = {"type": kind, "message": text} if kind else {}
    role, _, rank = name.rpartition("-")
    code = 0 if signal else 1
    return Death(name, role, int(rank), code=code, signal=signal, error=error, job_time=at)


def lost(name: str, at: float, *blames: str) -> Death:
    death = failure(name, at, kind="runtime.errors.PeerLostError", text="a worker is gone")
    return replace(death, error=death.error | {"blames": list(blames)})


def test_without_failures_there_is_no_first() -> None:
    assert find_first_failure([]) is None
    assert find_root_cause([], []) is None


def test_the_earliest_is_the_first_in_whatever_order_they_are_known() -> None:
    early = failure("a-0", 1.0, kind="ValueError")
    late = failure("a-1", 2.0, kind="ValueError")
    assert find_first_failure([late, early]) is early


def test_an_abort_goes_before_an_error_of_the_moment_before_but_not_of_long_before() -> None:
    killed = failure("a-0", 10.0, signal=6)
    just_before = failure("a-1", 10.0 - EXIT_HEAD_START_S / 2, kind="RuntimeError")
    long_before = failure("a-2", 10.0 - 2 * EXIT_HEAD_START_S, kind="RuntimeError")
    assert find_first_failure([just_before, killed]) is killed
    assert find_first_failure([long_before, killed]) is long_before


def test_a_bare_exit_goes_before_an_error_of_the_moment_before_but_not_of_long_before() -> None:
    exited = replace(failure("a-0", 10.0), code=3)
    just_before = failure("a-1", 10.0 - EXIT_HEAD_START_S / 2, kind="RuntimeError")
    long_before = failure("a-2", 10.0 - 2 * EXIT_HEAD_START_S, kind="RuntimeError")
    assert find_first_failure([just_before, exited]) is exited
    assert find_first_failure([long_before, exited]) is long_before


def test_a_signal_with_an_error_report_counts_by_the_report() -> None:
    raised = failure("a-0", 10.0, signal=6, kind="ValueError")
    before = failure("a-1", 10.0 - EXIT_HEAD_START_S / 2, kind="RuntimeError")
    assert find_first_failure([raised, before]) is before


def test_a_kill_goes_before_every_error_and_a_lost_host_before_that() -> None:
    raised = failure("a-0", 1.0, kind="RuntimeError")
    killed = failure("a-1", 5.0, signal=9)
    gone = replace(failure("a-2", 9.0), lost=True)
    assert sort_causes_first([raised, killed, gone]) == [gone, killed, raised]


def test_the_order_on_one_host_holds_though_a_report_travelled_long() -> None:
    delayed = replace(failure("a-0", 13.0, kind="ValueError"), host_time=500.0)
    prompt = replace(failure("a-1", 10.2, kind="RuntimeError"), host_time=500.2)
    elsewhere = replace(failure("a-2", 10.1, kind="RuntimeError"), host="far", host_time=7.0)
    assert sort_causes_first([prompt, elsewhere, delayed]) == [delayed, elsewhere, prompt]


def test_an_error_about_anothers_death_comes_after_all_others() -> None:
    told = lost("a-1", 1.0, "a-0")
    own = failure("a-0", 2.0, kind="ValueError")
    assert find_first_failure([told, own]) is own
    assert find_first_failure([told]) is told


@pytest.mark.parametrize(
    ("blames", "found"),
    [
        (["trainer-1"], True),
        (["trainer-10"], False),
        (["old-trainer-1"], False),
        (["trainer-10", "trainer-1"], True),
        ([], False),
    ],
)
def test_the_root_is_who_the_first_error_names(blames: list[str], found: bool) -> None:
    told = lost("judge-0", 2.0, *blames)
    cause = failure("trainer-1", 1.0, signal=9)
    root = find_root_cause([told], [cause, told])
    assert root is (cause if found else told)


def test_of_several_deaths_of_the_one_that_is_named_the_newest_is_the_root() -> None:
    first = failure("a-0", 1.0, signal=9)
    again = failure("a-0", 5.0, signal=11)
    told = lost("b-0", 5.1, "a-0")
    assert find_root_cause([told], [first, again, told]) is again


@pytest.mark.parametrize(("signal", "code"), [(0, 1), (9, 137), (11, 139)])
def test_the_exit_code_is_that_of_a_shell(signal: int, code: int) -> None:
    assert failure("a-0", 1.0, signal=signal).exit_code == code


def test_a_consequence_of_a_consequence_leads_to_its_root() -> None:
    root = failure("a-0", 1.0, signal=9)
    middle = lost("b-0", 1.2, "a-0")
    last = lost("c-0", 1.4, "b-0")
    assert find_root_cause([last], [root, middle, last]) is root


def test_two_that_blame_each_other_come_to_an_end() -> None:
    one = lost("a-0", 1.0, "b-0")
    other = lost("b-0", 1.1, "a-0")
    assert find_root_cause([one, other], [one, other]) is other


def test_a_death_after_the_error_that_tells_of_one_is_not_its_cause() -> None:
    before = failure("a-0", 1.0, signal=9)
    after = lost("a-0", 3.0, "c-0")
    told = lost("b-0", 2.0, "a-0")
    assert find_root_cause([told, after], [before, told, after]) is before


@pytest.mark.parametrize(
    ("name", "at", "first"),
    [("server-0", 99.0, "server-0"), ("server-0", 1.0, "client-0"), ("other-0", 99.0, "client-0")],
)
def test_only_a_recent_restart_of_a_server_explains_a_client(name, at, first) -> None:
    restarted = replace(failure(name, at, kind="KeyError"), recovered=True)
    client = failure("client-0", 100.0, kind="OSError", text="ConnectionRefusedError")
    assert find_root_cause([client], [restarted, client], ["server"]).name == first
