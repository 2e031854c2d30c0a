"""Each read of a failed call gets an error of its own."""

import threading

import pytest

from runtime.as_ray import failures
from runtime.as_ray.calling.results import make_task_error
from runtime.errors import PeerLostError
from runtime.wire import remote
from runtime.worker.error_report import list_blamed_workers


class Rebuilt(Exception):
    def __init__(self, *, status: int) -> None:
        super().__init__(f"status {status}")


def send(error: Exception) -> Exception:
    encoded = remote.encode_error(failures.UserCodeFailure("step", error))
    return remote.decode_error(*encoded, peer="actor-0.0", role="actor", rank=0)


@pytest.mark.parametrize("error", [FileNotFoundError(2, "missing", "a.txt"), Rebuilt(status=429)])
def test_a_change_to_a_cause_does_not_reach_the_next_read(error: Exception) -> None:
    vars(error)["seen"] = []
    arrived = send(error)
    for _ in range(2):
        cause = vars(failures.translate(arrived, "id"))["cause"]
        assert (type(cause), str(cause), cause.seen) == (type(error), str(error), [])
        cause.seen.append("changed")


def test_a_cause_that_the_caller_has_made_is_not_shared_either() -> None:
    error = make_task_error("step", ValueError("too many values"))
    first, second = (vars(failures.translate(error, "id"))["cause"] for _ in range(2))
    assert first is not second
    assert first.args == second.args == ("too many values",)


def test_the_error_of_a_dead_actor_names_it_also_behind_another_call() -> None:
    died = failures.translate(PeerLostError("gone", role="Policy.1", rank=0), "id")
    nested = failures.translate(send(died), "id")
    assert list_blamed_workers(died) == list_blamed_workers(nested) == ["Policy.1-0"]


def test_an_error_that_cannot_be_pickled_keeps_its_class() -> None:
    assert isinstance(failures.translate(send(KeyError(threading.Lock())), "id"), KeyError)
