"""Errors and their classes, restarts and retries."""

import os
import signal
import sys
import threading

import pytest
import ray
from kit import count_attempt, wait_for_exit
from ray import exceptions
from ray.exceptions import ActorDiedError, RayActorError, RayTaskError


class OverBudget(Exception):
    def __init__(self, spent, limit):
        super().__init__(spent, limit)
        self.spent = spent


@ray.remote
class Fragile:
    def __init__(self, start=0):
        if start < 0:
            raise ValueError("no negative start")
        self.count = start

    def add(self):
        self.count += 1
        return self.count

    def overspend(self):
        raise OverBudget(12, 10)

    def pid(self):
        return os.getpid()

    def stay(self, go):
        go.wait()

    def die_at_first(self, path):
        if count_attempt(path) == 1:
            os._exit(1)
        return self.add()


def test_an_error_is_of_both_classes_has_its_traceback_and_spares_the_actor():
    actor = Fragile.remote(5)
    ref = actor.overspend.remote()
    assert ray.wait([ref]) == ([ref], [])
    for _ in range(2):
        with pytest.raises(OverBudget) as caught:
            ray.get(ref)
        error = caught.value
        assert isinstance(error, RayTaskError)
        assert error.spent == 12
        assert type(error.cause) is OverBudget
        assert "in overspend" in str(error)
    assert ray.get(actor.add.remote()) == 6


def test_get_of_a_list_raises_without_waiting_for_the_others(gate):
    stuck = Fragile.remote()
    failing = Fragile.remote()
    with pytest.raises(OverBudget):
        ray.get([stuck.stay.remote(gate("never")), failing.overspend.remote()])


def test_a_failed_constructor_shows_in_every_call():
    actor = Fragile.remote(-1)
    for method in (actor.__ray_ready__, actor.add):
        with pytest.raises(ActorDiedError, match="no negative start"):
            ray.get(method.remote())


def test_the_family_of_errors():
    names_by_parent = {
        "RayError": """
            RayTaskError RayActorError GetTimeoutError TaskCancelledError WorkerCrashedError
            ObjectLostError RaySystemError NodeDiedError OutOfMemoryError LocalRayletDiedError
            ObjectStoreFullError RuntimeEnvSetupError ActorUnschedulableError
            TaskUnschedulableError RpcError
        """,
        "RayActorError": "ActorDiedError ActorUnavailableError",
        "ObjectLostError": """
            OwnerDiedError ObjectFetchTimedOutError ObjectReconstructionFailedError
        """,
    }
    for parent, names in names_by_parent.items():
        for name in names.split():
            assert issubclass(getattr(exceptions, name), getattr(exceptions, parent)), name
    assert not issubclass(RayActorError, RayTaskError)


def test_a_dead_actor_is_no_failed_method_and_the_job_goes_on(tmp_path):
    actor = Fragile.remote()
    other = Fragile.remote()
    with pytest.raises(RayActorError) as caught:
        ray.get(actor.die_at_first.remote(tmp_path / "n"))
    assert not isinstance(caught.value, RayTaskError)
    assert ray.get(other.add.remote()) == 1


def test_a_restart_runs_the_constructor_again_and_repeats_the_call(tmp_path):
    def was_restarted(_):
        return ray.get_runtime_context().was_current_actor_reconstructed

    actor = Fragile.options(max_restarts=1, max_task_retries=-1).remote(10)
    assert ray.get([actor.add.remote(), actor.add.remote()]) == [11, 12]
    assert not ray.get(actor.__ray_call__.remote(was_restarted))
    assert ray.get(actor.die_at_first.remote(tmp_path / "n")) == 11
    assert ray.get(actor.__ray_call__.remote(was_restarted))
    with pytest.raises(RayActorError):  # its one restart is used up
        ray.get(actor.die_at_first.remote(tmp_path / "m"))


def test_an_idle_actor_that_is_killed_from_outside_comes_back():
    actor = Fragile.options(max_restarts=-1, max_task_retries=-1).remote(3)
    pid = ray.get(actor.pid.remote())
    os.kill(pid, signal.SIGKILL)
    wait_for_exit(pid)
    assert ray.get(actor.add.remote()) == 4


def test_what_cannot_be_pickled_is_a_type_error_at_the_call():
    with pytest.raises(TypeError):
        ray.put(threading.Lock())
    with pytest.raises(TypeError):
        Fragile.remote([threading.Lock()])
    with pytest.raises(TypeError):
        Fragile.remote().stay.remote([threading.Lock()])


def test_stop_iteration_and_an_error_that_cannot_be_pickled_reach_the_caller():
    def fail_with_lock(self):
        raise KeyError("locked", threading.Lock())

    for options in ({}, {"max_concurrency": 2}):
        actor = Fragile.options(**options).remote()
        with pytest.raises(RayTaskError, match="locked"):
            ray.get(actor.__ray_call__.remote(fail_with_lock))
        with pytest.raises(TypeError) as caught:
            ray.get(actor.__ray_call__.remote(lambda _: threading.Lock()))
        assert isinstance(caught.value, RayTaskError)
    with pytest.raises(StopIteration):
        ray.get(Fragile.remote().__ray_call__.remote(lambda _: next(iter([]))))


def test_an_error_whose_class_cannot_be_rebuilt_arrives_with_its_text():
    @ray.remote
    def fail():
        raise ExceptionGroup("the true cause", [ValueError(threading.Lock())])

    with pytest.raises(RayTaskError, match="the true cause"):
        ray.get(fail.remote())


def test_an_error_of_a_method_is_never_retried(tmp_path):
    def fail(self, path):
        raise OverBudget(count_attempt(path), 0)

    actor = Fragile.options(max_restarts=1, max_task_retries=3).remote()
    with pytest.raises(OverBudget) as caught:
        ray.get(actor.__ray_call__.remote(fail, tmp_path / "n"))
    assert caught.value.spent == 1


def test_sys_exit_ends_an_actor_after_its_earlier_answers():
    actor = Fragile.remote()
    earlier = [actor.add.remote() for _ in range(3)]
    with pytest.raises(RayActorError) as caught:
        ray.get(actor.__ray_call__.remote(lambda _: sys.exit(0)))
    assert not isinstance(caught.value, ConnectionError)
    assert ray.get(earlier) == [1, 2, 3]


def test_only_sys_exit_with_0_keeps_an_actor_from_restarting(tmp_path):
    def exit_once(_, code):
        if count_attempt(tmp_path / str(code)) == 1:
            sys.exit(code)
        return "restarted"

    actor = Fragile.options(max_restarts=-1, max_task_retries=-1).remote()
    assert ray.get(actor.__ray_call__.remote(exit_once, None)) == "restarted"
    with pytest.raises(ray.exceptions.ActorDiedError):
        ray.get(actor.__ray_call__.remote(exit_once, 0))
