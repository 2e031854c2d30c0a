"""The error that ends a program gives an exit code, and a traceback of its own frames."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from types import FrameType, TracebackType

import pytest

from runtime.base.user_program import program
from runtime.cluster.call_errors import build_group_error
from runtime.errors import (
    BarrierBroken,
    Failure,
    MisuseError,
    PeerLostError,
    RendezvousError,
    WorkerFailureError,
)
from runtime.job import Entry
from runtime.wire import remote
from runtime.worker import error_report, objects, process_group
from tests.support.worker_process import write

pytestmark = pytest.mark.usefixtures("restored_process")


@pytest.mark.parametrize(
    ("error", "code", "failure"),
    [
        (None, 0, False),
        (SystemExit(), 0, False),
        (SystemExit(3), 3, False),
        (SystemExit(256), 0, False),
        (SystemExit("text"), 1, True),
        (ValueError(), 1, True),
        (KeyboardInterrupt(), 130, True),
    ],
)
def test_exit_codes_are_those_of_the_interpreter(
    error: BaseException | None, code: int, failure: bool
) -> None:
    assert program.convert_error_to_exit_code(error) == code
    assert error_report.is_reportable(error) is failure


@pytest.mark.parametrize(
    ("error", "names"),
    [
        (ValueError("trainer-1"), []),
        (PeerLostError("gone"), []),
        (PeerLostError("gone", role="trainer", rank=1), ["trainer-1"]),
        (BarrierBroken("broken", "epoch", ["a-0", "a-2"]), ["a-0", "a-2"]),
        (WorkerFailureError("failed", [Failure("policy", 3, "host", "exit 1")]), ["policy-3"]),
    ],
)
def test_an_error_names_the_workers_that_have_caused_it(error: Exception, names: list[str]) -> None:
    assert error_report.list_blamed_workers(error) == names


def _build_error_of_group(error: Exception, *, is_raised_by_rank: bool) -> WorkerFailureError:
    """Build the error of a call in which rank 3 of the group "policy" has failed with `error`."""
    if is_raised_by_rank:
        encoded = remote.encode_error(error)
        error = remote.decode_error(encoded.body, encoded.buffers, role="policy", rank=3)
    return build_group_error("step", [Failure("policy", 3, "host", "cause", (), error)])


def test_a_rank_of_a_group_is_blamed_if_it_has_died_and_not_if_it_has_raised() -> None:
    death = PeerLostError("gone", role="policy", rank=3)
    died = _build_error_of_group(death, is_raised_by_rank=False)
    raised = _build_error_of_group(ValueError("a bad batch"), is_raised_by_rank=True)
    assert error_report.list_blamed_workers(died) == ["policy-3"]
    assert error_report.list_blamed_workers(raised) == []


@pytest.mark.parametrize(
    "loss",
    [
        PeerLostError("gone", role="judge", rank=0),
        BarrierBroken("broken", "epoch", ["judge-0"]),
        ExceptionGroup("calls", [PeerLostError("gone", role="judge", rank=0)]),
    ],
)
def test_the_worker_that_a_rank_of_a_group_has_lost_is_blamed(loss: Exception) -> None:
    error = _build_error_of_group(loss, is_raised_by_rank=True)
    assert error_report.list_blamed_workers(error) == ["judge-0"]


def test_an_error_that_is_raised_from_a_loss_blames_the_lost_worker() -> None:
    error = PeerLostError("no rewards")
    error.__cause__ = PeerLostError("gone", role="judge", rank=0)
    assert error_report.list_blamed_workers(error) == ["judge-0"]


@pytest.mark.parametrize(
    "base", [PeerLostError, BarrierBroken, WorkerFailureError, RendezvousError]
)
def test_a_subclass_without_our_attributes_is_reported(tmp_path: Path, base: type) -> None:
    class OwnError(base):
        def __init__(self) -> None:
            Exception.__init__(self, "mine")

    path = tmp_path / "error.json"
    error_report.report_error(OwnError(), str(path))
    assert json.loads(path.read_text())["blames"] == []


def _names(error: BaseException) -> list[str]:
    frames, names = error_report.trim_traceback(error), []
    while frames is not None:
        names.append(frames.tb_frame.f_code.co_name)
        frames = frames.tb_next
    return names


def test_our_frames_before_the_programs_are_left_out(tmp_path: Path) -> None:
    write(tmp_path, "ep_raises.py", "def inner(): 1 / 0\ninner()")
    with pytest.raises(ZeroDivisionError) as raised:
        objects.load_object(Entry("object", "ep_raises:x"))
    assert _names(raised.value)[-2:] == ["<module>", "inner"]
    error = raised.value.with_traceback(raised.tb.tb_next)
    assert _names(error) == ["<module>", "inner"]


def test_of_an_error_that_we_raise_only_the_programs_frames_are_shown() -> None:
    with pytest.raises(MisuseError) as raised:
        objects.load_object(Entry("object", "x"))
    assert _names(raised.value) == [
        "test_of_an_error_that_we_raise_only_the_programs_frames_are_shown"
    ]


def test_the_error_file_says_at_which_stage_a_process_group_has_failed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail() -> None:
        raise RuntimeError("refused")

    monkeypatch.setattr(sys, "excepthook", lambda *_: None)
    with pytest.raises(RendezvousError) as raised:
        process_group._GroupFormation("trainer-0", on_gpu=False).run(fail)
    error_report.report_error(raised.value, str(tmp_path / "error.json"))
    record = json.loads((tmp_path / "error.json").read_text())
    assert record["details"] == {"stage": "store", "timed_out": False}


def test_an_error_at_any_instruction_has_a_line() -> None:
    def filter_rows(rows: list[int]) -> FrameType:
        for row in rows:
            if row < 0:
                rows.remove(row)
        return sys._getframe()

    frame = filter_rows([])
    lines = {line for _, _, line in frame.f_code.co_lines() if line}
    for offset, _, line in frame.f_code.co_lines():
        # With -1, Python looks the line up. It finds none for the loop's jump.
        entry = TracebackType(None, frame, offset, line or -1)
        trimmed = error_report.trim_traceback(SystemExit(143).with_traceback(entry))
        assert trimmed is not None
        assert trimmed.tb_lineno in lines
