"""The errors of `ray` survive pickling, and a task's error is also of its cause's class."""

import pickle

import pytest

from runtime.as_ray import exceptions
from runtime.as_ray.exceptions import RayTaskError


@pytest.mark.parametrize(
    "error",
    [
        exceptions.ActorDiedError(),
        exceptions.ActorUnavailableError("it restarts", None),
        exceptions.OwnerDiedError("ab12", None, ""),
        exceptions.ObjectFetchTimedOutError("ab12", None, ""),
        exceptions.GetTimeoutError("too late"),
        exceptions.RpcError("no answer", rpc_code=14),
    ],
)
def test_an_error_is_the_same_after_pickling(error: exceptions.RayError) -> None:
    copy = pickle.loads(pickle.dumps(error))
    assert (type(copy), str(copy), vars(copy)) == (type(error), str(error), vars(error))


@pytest.mark.parametrize(
    "cause",
    [
        KeyError("key"),
        FileNotFoundError(2, "missing"),
        UnicodeDecodeError("utf-8", b"\xff", 0, 1, "invalid"),
        ExceptionGroup("both", [KeyError(1), ValueError(2)]),
        exceptions.ActorDiedError(),
    ],
)
def test_a_task_error_is_of_both_classes_also_after_pickling(cause: Exception) -> None:
    error = RayTaskError("step", "the traceback", cause).as_instanceof_cause()
    for each in (error, pickle.loads(pickle.dumps(error))):
        assert isinstance(each, type(cause))
        assert isinstance(each, RayTaskError)
        assert type(each.cause) is type(cause)
        assert str(each) == "the traceback"


def test_a_cause_that_cannot_be_subclassed_gives_a_plain_task_error() -> None:
    class Sealed(Exception):
        def __init_subclass__(cls) -> None:
            raise TypeError("sealed")

    error = RayTaskError("step", "the traceback", Sealed())
    assert error.as_instanceof_cause() is error
