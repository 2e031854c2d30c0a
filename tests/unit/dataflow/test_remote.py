"""The roles that stand for the operators of a pipeline in a job."""

import threading

import pytest

from runtime import MisuseError
from runtime.base.messages import encode
from runtime.dataflow import remote
from runtime.dataflow.contexts import Wiring
from tests.unit.dataflow.support import make_queue


def request_role(env, name):
    node = env.graph.nodes[name]
    wiring = Wiring(node, [make_queue()], 1, [], make_queue(), {}, [])
    request = remote.build_role_request(remote.make_role_name(name, "a1"), wiring, env.task_factory)
    (role,) = encode(request)["roles"]
    return role


@pytest.mark.parametrize(
    ("name", "role"),
    [
        ("Score", "Score.a1"),
        ("read files/größe-1", "read_files_gr__e_1.a1"),
        ("2nd", "_2nd.a1"),
        ("x" * 100, "x" * 40 + ".a1"),
    ],
)
def test_any_name_of_an_operator_gives_a_valid_role(env, name, role):
    env.from_collection([1]).sink(print, name=name)
    assert request_role(env, name)["name"] == role


def test_each_replica_is_a_process_that_is_restarted_by_itself(env):
    env.from_collection([1]).sink(print, parallelism=3).options(restarts=5)
    role = request_role(env, "print")
    assert (role["total"], role["policy"], role["max"]) == (3, "one", 5)


def test_an_operator_that_cannot_be_sent_is_named(env):
    lock = threading.Lock()
    env.from_collection([1]).sink(lambda item: lock, name="guarded")
    with pytest.raises(MisuseError, match=r"guarded .*lock"):
        request_role(env, "guarded")


def test_the_wrapper_of_a_remote_task_shows_its_role_and_replica():
    assert repr(remote.ActorWrapper("Score.a1", 2, restarts=0)) == "ActorWrapper('Score.a1', 2)"
