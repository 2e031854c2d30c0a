"""A request that only asks is marked so, or each call of it would be logged and replicated."""

from typing import get_args

from runtime.control.plane import build_state_machines

QUESTIONS = ("Get", "List", "LookUp", "Find", "Describe", "Resolve", "Watch", "WaitFor")
RECORDED_QUESTIONS = {"WaitForDelivery"}
"""The master remembers who waits for a delivery."""


def test_exactly_the_questions_are_read_only():
    machines = build_state_machines().values()
    requests = [request for machine in machines for request in get_args(machine.accepts)]
    questions = {request.__name__ for request in requests if request.__name__.startswith(QUESTIONS)}
    read_only = {request.__name__ for request in requests if request.read_only}
    assert "GetKey" in read_only
    assert read_only == questions - RECORDED_QUESTIONS
