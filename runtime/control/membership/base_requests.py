"""Define the base classes that address a request to the membership."""

from __future__ import annotations

from runtime.control.state_machine import ControlRequest


class BaseMembershipRequest[AnswerT](ControlRequest[AnswerT]):
    """The base of all requests to the membership."""

    state_machine = "membership"


class BaseMembershipQuery[AnswerT](BaseMembershipRequest[AnswerT]):
    """The base of the requests that change nothing."""

    read_only = True
