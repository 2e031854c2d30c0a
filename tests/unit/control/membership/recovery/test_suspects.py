"""Who is named when the workers that fail have only missed another one."""

from __future__ import annotations

import pytest

from runtime.control.failures import Death, Suspicion, find_root_cause
from tests.unit.control.rig import WELL, Rig, end_of, role

CLOSED = "RuntimeError: [gloo/transport/tcp/pair.cc:553] Connection closed by peer [::1]:4"
REFUSED = "urllib.error.URLError: <urlopen error [Errno 111] ConnectionRefusedError>"
STOPPED = {"code": 143, "signal": 0, "cause": "exit 143"}
HANDLING = STOPPED | {"exit_trace": {"type": "ValueError", "message": "ValueError: bad batch"}}
ELSEWHERE = STOPPED | {"exit_trace": {"type": "", "message": "", "traceback": "line 3"}}
POLLING = STOPPED | {"exit_trace": {"type": "_queue.Empty", "message": "_queue.Empty"}}
VICTIM = STOPPED | {"exit_trace": {"type": "RuntimeError", "message": CLOSED}}


@pytest.mark.parametrize(
    "message",
    [
        CLOSED,
        "RuntimeError: [gloo/transport/tcp/pair.cc:534] Read error: Connection reset by peer",
        "RuntimeError: [unbound_buffer.cc:78] Timed out waiting 6000ms for recv operation",
        "DistBackendError: NCCL error in: NCCLUtils.hpp:268\nncclRemoteError: A call failed",
        "DistNetworkError: Failed to recv, got 0 bytes. Connection was likely closed.",
    ],
)
def test_a_rank_that_has_left_with_0_is_first(message: str) -> None:
    rig = Rig(role("w", 2, most=0))
    rig.exits("w-1", **WELL)
    end = end_of(rig.raises("w-0", "RuntimeError", message))
    assert (end["first"]["name"], end["first"]["code"], end["code"]) == ("w-1", 0, 1)
    assert [other["name"] for other in end["others"]] == ["w-0"]


@pytest.mark.parametrize("message", ["ValueError: bad", REFUSED])
def test_a_rank_that_has_finished_is_not_blamed_for_other_errors(message: str) -> None:
    rig = Rig(role("w", 2, most=0))
    rig.exits("w-1", **WELL)
    assert end_of(rig.raises("w-0", "Error", message))["first"]["name"] == "w-0"


@pytest.mark.parametrize(
    ("second", "third", "first"),
    [
        (ELSEWHERE, HANDLING, "w-2"),
        (POLLING, HANDLING, "w-2"),
        (VICTIM, ELSEWHERE, "w-2"),
        (ELSEWHERE, ELSEWHERE, "w-0"),
        (VICTIM, STOPPED, "w-0"),
    ],
)
def test_the_stop_shows_whom_a_rank_has_missed(second, third, first) -> None:
    rig = Rig(role("w", 3, most=0))
    rig.raises("w-0", "RuntimeError", CLOSED)
    rig.exits("w-1", **second)
    assert end_of(rig.exits("w-2", **third))["first"]["name"] == first


def test_a_suspect_does_not_outlive_a_restart() -> None:
    rig = Rig(role("w", 2, most=1))
    rig.raises("w-0", "RuntimeError", CLOSED)
    rig.exits("w-1", **HANDLING)
    rig.raises("w-0", "RuntimeError", CLOSED)
    assert end_of(rig.exits("w-1", **STOPPED))["first"]["name"] == "w-0"


@pytest.mark.parametrize(
    ("server_end", "first"),
    [(HANDLING, "s-0"), (STOPPED | {"code": 3, "stopped": False}, "s-0"), (POLLING, "w-0")],
)
def test_a_client_is_first_only_if_its_server_was_well(server_end, first) -> None:
    rig = Rig(role("w", 1, most=0), role("s", 1, most=0))
    rig.raises("w-0", "urllib.error.URLError", REFUSED)
    assert end_of(rig.exits("s-0", **server_end))["first"]["name"] == first


def test_a_lost_connection_stays_first_before_the_later_error_of_a_role_that_is_no_server() -> None:
    upload = Death("w-0", "w", 0, code=1, error={"type": "URLError", "message": REFUSED})
    later = Death("e-0", "e", 0, code=1, job_time=1, error={"type": "KeyError", "message": "x"})
    assert find_root_cause([upload, later], [upload, later]) == upload
    assert find_root_cause([upload, later], [upload, later], server_roles=["e"]) == later


def test_a_worker_that_left_hours_ago_explains_no_lost_connection() -> None:
    prepared = Death("p-0", "p", 0, suspicion=Suspicion.HAD_ERROR, **HANDLING)
    error = {"type": "URLError", "message": REFUSED}
    upload = Death("w-0", "w", 0, code=1, job_time=9000, error=error)
    assert find_root_cause([upload], [prepared, upload]) == upload
