"""An agent keeps the output of a bounded number of ended processes."""

from __future__ import annotations

from typing import Any

from runtime.agent.supervision.supervisor import EndedCaptures
from runtime.control.failures import Death

CAPTURE: Any = object()


def test_only_the_last_of_many_restarts_keep_their_output() -> None:
    captures = EndedCaptures()
    deaths = [Death("t-0", "t", 0, incarnation=number) for number in range(500)]
    for death in deaths:
        captures.add(death, CAPTURE, running_count=0)
    assert [death for death in deaths if captures.find(death)] == deaths[-65:]


def test_the_first_failure_keeps_its_output_while_all_others_of_a_large_host_end() -> None:
    captures = EndedCaptures()
    deaths = [Death(f"t-{rank}", "t", rank) for rank in range(200)]
    for death in deaths:
        captures.add(death, CAPTURE, running_count=199 - death.rank)
    assert captures.find(deaths[0]) is CAPTURE
