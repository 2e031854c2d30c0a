"""How a watcher's answers are encoded."""

import pytest

from runtime.diagnosis.worker_state import StackFrame, ThreadStack, WorkerState
from runtime.status.watcher_protocol import decode_answer, encode_answer


def build_state(file: str) -> WorkerState:
    return WorkerState(stacks=(ThreadStack("main", (StackFrame(file, 3, "load"),), 1 << 63),))


def test_a_state_arrives_whole_but_for_lone_surrogates() -> None:
    answer = encode_answer(build_state("dätä\udcff.py"))
    assert decode_answer(answer, WorkerState) == build_state("dätä?.py")


@pytest.mark.parametrize("length", [0, 20])
def test_an_empty_or_cut_answer_is_refused(length: int) -> None:
    with pytest.raises(ValueError, match="the watcher's answer cannot be read"):
        decode_answer(encode_answer(build_state("data.py"))[:length], WorkerState)
