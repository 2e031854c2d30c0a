"""Promises of our `ray` that Ray 2.60 does not keep."""

import gc
import os
import re
import sys
from contextlib import ExitStack

import psutil
import pytest
import ray
from failures import Fragile, OverBudget
from kit import MIB, Gate, count_attempt, is_name_free, stays_pending, wait_for_exit
from lifetime import Keeper
from ray.exceptions import ActorDiedError, TaskCancelledError
from ray.experimental.state import api as state_api
from ray.scripts.scripts import memory_summary
from ray.util.queue import Queue

from runtime.as_ray.actor_handle import call_method
from runtime.as_ray.session import ensure_started
from runtime.as_ray.tasks import task_workers
from runtime.base import waits
from runtime.calls.discovery.locator import PING
from runtime.plan.hostinfo import list_interfaces


def test_a_restart_after_a_kill_still_has_the_references_among_its_arguments():
    actor = Fragile.options(max_restarts=1, max_task_retries=-1).remote(ray.put(7))
    pid = ray.get(actor.pid.remote())
    assert ray.get(actor.add.remote()) == 8
    ray.kill(actor, no_restart=False)
    assert ray.get(actor.add.remote()) == 8
    assert ray.get(actor.pid.remote()) != pid


def test_no_call_reaches_a_killed_actor_although_its_death_is_not_awaited():
    keeper = Keeper.remote()
    ray.get(keeper.pid.remote())
    ray.kill(keeper)
    with pytest.raises(ActorDiedError, match=r"killed by ray\.kill"):
        ray.get(keeper.pid.remote())


def test_a_wait_runs_no_python_code_for_the_references_behind_a_ready_one():
    def count_calls(refs):
        events = []
        gc.disable()  # The collector would run the destructors of other objects.
        sys.setprofile(lambda _frame, event, _argument: events.append(event))
        ray.wait(refs)
        sys.setprofile(None)
        gc.enable()
        return events.count("call")

    refs = [ray.put(number) for number in range(200)]
    assert count_calls(refs) < len(refs) / 4


def test_a_failed_constructor_frees_its_name_and_is_not_run_again(tmp_path):
    @ray.remote(max_restarts=2, name="doomed")
    class Doomed:
        def __init__(self, path):
            raise OverBudget(count_attempt(path), 0)

    actor = Doomed.remote(tmp_path / "n")
    with pytest.raises(ActorDiedError, match="in __init__"):
        ray.get(actor.__ray_ready__.remote())
    assert is_name_free("doomed")
    assert count_attempt(tmp_path / "n") == 2


def test_the_first_line_of_a_failure_names_the_error_of_the_users_code():
    with pytest.raises(OverBudget, match=r"\A.*overspend\(\) failed.*OverBudget: \(12, 10\)"):
        ray.get(Fragile.remote().overspend.remote())
    with pytest.raises(ActorDiedError, match=r"\A.*ValueError: no negative start"):
        ray.get(Fragile.remote(-1).add.remote())


def test_a_cancelled_call_that_waits_never_runs(gate):
    keeper = Keeper.remote()
    inside = gate("inside")
    go = gate("go")
    ran = gate("ran")
    keeper.stay.remote(inside, go)
    waiting = keeper.stay.remote(ran, go)
    inside.wait()
    ray.cancel(waiting)
    # A ping is answered while a method runs, and arrives after the cancellation.
    ray.get(call_method(ensure_started(), keeper, PING, (), {}))
    go.open()
    with pytest.raises(TaskCancelledError):
        ray.get(waiting)
    ray.get(keeper.pid.remote())
    assert not ran.is_open()


def test_a_forced_cancellation_spares_the_next_task_although_the_kill_is_slow(gate, tmp_path):
    @ray.remote(num_cpus=2, max_retries=0)
    def stay(inside, go):
        (tmp_path / "pid").write_text(str(os.getpid()))
        inside.open()
        go.wait()
        return os.getpid()

    inside = gate("inside")
    go = gate("go")
    cancelled = stay.remote(inside, gate("never"))
    following = stay.remote(gate("following"), go)
    inside.wait()
    pid = int((tmp_path / "pid").read_text())

    # While the agent stands still, the interrupted task ends, and its worker lives on.
    ancestors = psutil.Process(pid).parents()
    agent_processes = ancestors[: ancestors.index(psutil.Process())]
    with ExitStack() as suspended:
        for process in agent_processes:
            process.suspend()
            suspended.callback(process.resume)
        ray.cancel(cancelled, force=True)
        assert stays_pending(following)
    wait_for_exit(pid)
    go.open()
    assert ray.get(following) != pid


def test_an_error_whose_constructor_does_not_take_its_args_keeps_its_class():
    class Refused(Exception):
        def __init__(self, *, status):
            super().__init__(f"status {status}")
            self.status = status

    def fail(self):
        raise Refused(status=429)

    with pytest.raises(Refused, match="status 429") as caught:
        ray.get(Fragile.remote().__ray_call__.remote(fail))
    assert caught.value.cause.status == 429


def test_a_crash_does_not_take_the_answers_of_the_calls_before_it():
    actor = Fragile.remote()
    earlier = [actor.add.remote() for _ in range(3)]
    with pytest.raises(ActorDiedError):
        ray.get(actor.__ray_call__.remote(lambda _: os._exit(1)))
    assert ray.get(earlier) == [1, 2, 3]


def test_the_calls_behind_one_that_crashes_the_actor_keep_their_retries(gate):
    go = gate("go")
    actor = Fragile.options(max_restarts=2, max_task_retries=1).remote()
    actor.stay.remote(go)
    earlier = [actor.add.remote() for _ in range(3)]
    crashing = actor.__ray_call__.remote(lambda _: os._exit(1))
    later = [actor.add.remote() for _ in range(20)]
    go.open()
    with pytest.raises(ActorDiedError):
        ray.get(crashing)
    assert ray.get(earlier + later) == [1, 2, 3, *range(1, 21)]


class Crasher:
    def crash(self, go):
        go.wait()
        os._exit(1)

    def stay(self, go):
        go.wait()

    def give(self):
        return 1

    def stream(self):
        yield 1

    def crash_in_stream(self, path):
        attempt = count_attempt(path)
        if attempt > 1:  # The first attempt dies before its first item, and the others after it.
            yield attempt
            Gate(f"{path}.read").wait()
        os._exit(1)


class AsyncCrasher(Crasher):
    async def crash(self, go):
        await go.wait_async()
        os._exit(1)

    async def stay(self, go):
        await go.wait_async()

    async def stream(self):
        yield 1


@pytest.mark.parametrize("cls", [Crasher, AsyncCrasher])
def test_a_crash_costs_only_the_running_calls_and_streams_a_retry(cls, gate):
    go = gate("go")
    actor = ray.remote(cls).options(max_restarts=2, max_task_retries=1, max_concurrency=2).remote()
    ray.get(actor.give.remote())
    running = [actor.crash.remote(go), actor.stay.remote(gate("never"))]
    queued_calls = [actor.give.remote() for _ in range(3)]
    queued_stream = actor.stream.remote()
    go.open()
    for call in running:
        with pytest.raises(ActorDiedError):
            ray.get(call)
    assert ray.get([*queued_calls, *queued_stream]) == [1, 1, 1, 1]


def test_a_stream_has_the_same_retries_before_and_after_its_first_item(gate, tmp_path):
    actor = ray.remote(Crasher).options(max_restarts=-1, max_task_retries=1).remote()
    stream = actor.crash_in_stream.remote(tmp_path / "n")
    assert ray.get(next(stream)) == 2
    gate("n.read").open()
    with pytest.raises(ActorDiedError):
        ray.get(next(stream))
    assert count_attempt(tmp_path / "n") == 3


def test_an_idle_worker_of_tasks_ends_but_not_while_it_owns_a_value(monkeypatch):
    monkeypatch.setattr(task_workers, "_IDLE_GRACE_S", 0.0)
    monkeypatch.setattr(task_workers, "_IDLE_TIMEOUT_S", 0.0)
    pid = ray.get(ray.remote(lambda: os.getpid()).remote())
    wait_for_exit(pid)

    pid, reference = ray.get(ray.remote(lambda: (os.getpid(), ray.put(7))).remote())
    # By the end of a later worker, this one has been asked to end too.
    wait_for_exit(ray.get(ray.remote(lambda: os.getpid()).remote()))
    assert ray.get(reference) == 7
    del reference
    wait_for_exit(pid)


def test_an_idle_worker_stays_for_the_tasks_that_it_has_started(monkeypatch, gate):
    go = gate("go")
    finished = gate("finished")
    monkeypatch.setattr(task_workers, "_IDLE_GRACE_S", 0.0)
    monkeypatch.setattr(task_workers, "_IDLE_TIMEOUT_S", 0.0)

    @ray.remote(num_cpus=0)
    def finish_later():
        go.wait()
        finished.open()

    @ray.remote
    def start_and_leave():
        task_workers._IDLE_GRACE_S = 3600.0  # No timer ends the workers of this one's tasks.
        finish_later.remote()
        return os.getpid()

    pid = ray.get(start_and_leave.remote())
    # By the end of a later worker, this one has been asked to end too.
    in_other_worker = ray.remote(runtime_env={"env_vars": {"OTHER": "1"}})(lambda: os.getpid())
    wait_for_exit(ray.get(in_other_worker.remote()))
    go.open()
    finished.wait()
    wait_for_exit(pid)


def test_the_state_of_an_actor_is_known_without_a_dashboard():
    def describe(actor):
        description = state_api.get_actor(actor._actor_id.hex())
        return description["state"], description["name"]

    living = Fragile.options(name="watched").remote()
    pending = Fragile.options(resources={"not offered": 1}).remote()
    ray.get(living.add.remote())
    assert describe(living) == ("ALIVE", "watched")
    assert describe(pending) == ("PENDING_CREATION", "")
    for actor in (living, pending):
        ray.kill(actor)
        assert describe(actor) == ("DEAD", "")


def test_the_summary_of_the_memory_counts_a_value_that_was_put():
    _kept = ray.put(bytes(3 * MIB))
    summary = memory_summary(stats_only=True)
    held_mib = re.match(r"This process holds ([\d.]+) MiB", summary)[1]
    assert float(held_mib) >= 3


def test_a_value_that_was_freed_stays_while_it_has_references():
    reference = ray.put("kept")
    ray.internal.free([reference])
    assert ray.get(reference) == "kept"


def test_a_single_host_is_also_known_by_the_addresses_of_its_interfaces(own):
    addresses = [address for _, address in list_interfaces() if "%" not in address]
    bundle = {f"node:{address}": 0.001 for address in ["127.0.0.1", *addresses]}
    [free] = ray._private.state.available_resources_per_node().values()
    assert free.keys() >= bundle.keys()
    assert own(ray.util.placement_group([bundle])).wait()


def test_a_queue_tells_the_verdict_what_it_waits_for_and_who_fills_it():
    queue = Queue(maxsize=4)
    queue.put("first")
    taken = queue.actor.take.remote(None, 2)
    assert stays_pending(taken)

    def inspect(store):
        return waits.list_open_waits(), waits.list_queue_levels()

    [wait], [level] = ray.get(queue.actor.__ray_call__.remote(inspect))
    assert (wait.kind, wait.queue) == ("queue get", level.name)
    assert (level.size, level.capacity, level.producers) == (1, 4, ("driver-0",))
    queue.put("second")
    assert ray.get(taken) == ["first", "second"]
    queue.shutdown()
