"""Functions that run elsewhere."""

import os
import random
import time

import pytest
import ray
from kit import count_attempt, stays_pending, wait_for_exit, wait_until
from ray.exceptions import RayTaskError, TaskCancelledError, WorkerCrashedError


@ray.remote
def describe(a, b=2, *rest, c=3, **more):
    return a, b, rest, c, more


@ray.remote
def stay(inside, go):
    inside.open()
    go.wait()
    return os.getpid()


def test_a_task_takes_all_kinds_of_arguments():
    assert ray.get(describe.remote(1)) == (1, 2, (), 3, {})
    assert ray.get(describe.remote(1, 5, 6, c=7, timeout=8)) == (1, 5, (6,), 7, {"timeout": 8})
    with pytest.raises(TypeError):
        describe.remote()
    with pytest.raises(TypeError):
        describe(1)


def test_tasks_run_side_by_side_in_other_processes(gate):
    go = gate("go")
    inside = [gate("a"), gate("b")]
    refs = [stay.remote(one, go) for one in inside]
    for one in inside:
        one.wait()
    go.open()
    assert len({os.getpid(), *ray.get(refs)}) == 3


def test_no_more_tasks_run_than_there_are_cpus(gate):
    go = gate("go")
    inside = gate("inside")
    large = stay.options(num_cpus=2).remote(inside, go)
    inside.wait()
    small = describe.remote(1)
    assert stays_pending(small)
    assert ray.get(describe.options(num_cpus=0).remote(1))[0] == 1
    go.open()
    ray.get([large, small])


def test_many_tasks_share_few_processes():
    where = ray.remote(lambda n: (n, os.getpid()))
    numbers, pids = zip(*ray.get([where.remote(n) for n in range(300)]), strict=True)
    assert numbers == tuple(range(300))
    assert len(set(pids)) <= 8


def test_tasks_nest_deeper_than_there_are_cpus():
    @ray.remote
    def depth(n):
        return 0 if n == 0 else 1 + ray.get(depth.remote(n - 1))

    assert ray.get(depth.remote(3)) == 3


def test_num_returns_gives_a_reference_for_each_result():
    first, second = ray.remote(num_returns=2)(lambda: ("a", "b")).remote()
    assert (ray.get(second), ray.get(first)) == ("b", "a")


def test_an_error_keeps_its_class_through_nested_calls():
    inner = ray.remote(lambda: 1 / 0)
    outer = ray.remote(lambda: ray.get(inner.remote()))
    with pytest.raises(ZeroDivisionError) as caught:
        ray.get(outer.remote())
    assert isinstance(caught.value, RayTaskError)


def test_a_task_is_repeated_when_its_process_dies_unless_told_not_to(tmp_path):
    @ray.remote
    def die_at_first(path):
        if (count := count_attempt(path)) == 1:
            os._exit(1)
        return count

    assert ray.get(die_at_first.remote(tmp_path / "n")) == 2
    with pytest.raises(WorkerCrashedError):
        ray.get(die_at_first.options(max_retries=0).remote(tmp_path / "m"))


def test_cancel_interrupts_a_running_task_and_leaves_a_finished_one(gate):
    @ray.remote
    def run_until(inside, go):
        inside.open()
        go.wait()
        return "finished"

    inside = gate("inside")
    ref = run_until.remote(inside, gate("never"))
    inside.wait()
    ray.cancel(ref)
    with pytest.raises(TaskCancelledError) as caught:
        ray.get(ref)
    assert isinstance(caught.value, RayTaskError)
    finished = run_until.remote(inside, inside)
    ray.wait([finished])
    ray.cancel(finished)
    assert ray.get(finished) == "finished"


def test_a_wrong_number_of_results_fails_each_reference():
    for function in (lambda: (1, 2, 3), lambda: (1,)):
        for ref in ray.remote(num_returns=2)(function).remote():
            with pytest.raises(ValueError, match="num_returns"):
                ray.get(ref)


def test_arguments_are_copied_at_the_call_and_references_arrive_as_values(gate):
    go = gate("go")
    items = [1]
    pid = stay.remote(gate("inside"), go)
    described = describe.remote(items, c=pid, nested=[pid])
    items.append(2)
    go.open()
    assert ray.get(described) == ([1], 2, (), ray.get(pid), {"nested": [pid]})
    with pytest.raises(ZeroDivisionError):
        ray.get(describe.remote(ray.remote(lambda: 1 / 0).remote()))


def test_an_error_of_a_task_is_not_retried(tmp_path):
    failed = ray.remote(lambda path: count_attempt(path) / 0).remote(tmp_path / "attempts")
    with pytest.raises(ZeroDivisionError):
        ray.get(failed)
    assert count_attempt(tmp_path / "attempts") == 2


def test_the_crash_of_an_argument_fails_the_task_that_needs_it():
    crashed = ray.remote(max_retries=0)(lambda: os._exit(1)).remote()
    with pytest.raises((WorkerCrashedError, RayTaskError)):
        ray.get(describe.remote(crashed))


def test_a_task_that_waits_in_get_lends_its_cpus(gate):
    go = gate("go")
    inside = gate("inside")

    @ray.remote(num_cpus=2)
    def wait_for(refs):
        inside.open()
        return ray.get(refs[0])

    blocker = stay.options(num_cpus=0).remote(gate("started"), go)
    waiting = wait_for.remote([blocker])
    inside.wait()
    ray.get(ray.remote(lambda: go.open()).remote())
    assert ray.get(waiting) == ray.get(blocker)


def test_a_cancelled_task_that_waits_never_runs(gate):
    go = gate("go")
    inside = gate("inside")
    never = gate("never")
    large = stay.options(num_cpus=2).remote(inside, go)
    inside.wait()
    wait_until(lambda: "CPU" not in ray.available_resources(), "the task's CPUs count as taken")
    waiting = stay.remote(never, go)
    ray.cancel(waiting)
    with pytest.raises(TaskCancelledError):
        ray.get(waiting)
    go.open()
    ray.get([large, describe.options(num_cpus=2).remote(1)])
    assert not never.is_open()


def test_force_kills_a_task_that_ignores_its_interruption(gate, tmp_path):
    inside = gate("inside")
    interrupted = gate("interrupted")

    @ray.remote
    def stay_stubbornly():
        (tmp_path / "pid").write_text(str(os.getpid()))
        while True:
            try:
                inside.open()
                time.sleep(0.02)
            except KeyboardInterrupt:
                interrupted.open()

    ref = stay_stubbornly.remote()
    inside.wait()
    ray.cancel(ref)
    interrupted.wait()
    ray.cancel(ref, force=True)
    with pytest.raises((TaskCancelledError, WorkerCrashedError)):
        ray.get(ref)
    wait_for_exit(int((tmp_path / "pid").read_text()))


def test_each_environment_has_its_own_workers():
    read = ray.remote(lambda: os.environ.get("COLOUR"))
    red = read.options(runtime_env={"env_vars": {"COLOUR": "red"}})
    assert ray.get([red.remote(), read.remote(), red.remote()]) == ["red", None, "red"]


def test_a_worker_keeps_the_state_of_a_function_from_task_to_task():
    """Otherwise each task would draw the same number."""
    generator = random.Random(0)

    @ray.remote
    def draw():
        return os.getpid(), generator.random()

    def draw_often():
        return [ray.get(draw.options(name=f"draw {n}").remote()) for n in range(10)]

    assert len(set(draw_often())) == 10
    assert len(set(ray.get(ray.remote(draw_often).remote()))) == 10


def test_a_function_is_copied_at_its_first_call():
    rate = 1
    read_rate = ray.remote(lambda: rate)
    rate = 2
    assert ray.get(read_rate.remote()) == 2
    rate = 3
    assert ray.get(read_rate.remote()) == 2


def test_none_removes_an_option_of_the_decorator():
    pair = ray.remote(num_returns=2)(lambda: (1, 2))
    assert ray.get(pair.options(num_returns=None).remote()) == (1, 2)


def test_the_children_of_a_task_use_its_cpus_side_by_side(gate):
    inside = [gate("a"), gate("b")]

    @ray.remote(num_cpus=2)
    def start_both():
        return ray.get([stay.remote(*inside), stay.remote(*reversed(inside))])

    assert len(set(ray.get(start_both.remote()))) == 2


def test_a_worker_ends_after_max_calls():
    where = ray.remote(max_calls=2, runtime_env={"env_vars": {"OWN": "1"}})(lambda: os.getpid())
    first, second, third = (ray.get(where.remote()) for _ in range(3))
    assert first == second != third
    wait_for_exit(first)
    with pytest.raises(ValueError, match="max_calls"):
        where.options(max_calls=1)


def test_retry_exceptions_repeats_a_task_for_the_errors_that_it_names(tmp_path):
    @ray.remote(max_retries=2)
    def fail(path, failures):
        if (count := count_attempt(path)) <= failures:
            raise KeyError(count)
        return count

    assert ray.get(fail.options(retry_exceptions=True).remote(tmp_path / "any", 2)) == 3
    for option, attempts in [([LookupError], 3), ([OSError], 1)]:
        failed = fail.options(retry_exceptions=option).remote(tmp_path / str(attempts), 9)
        with pytest.raises(KeyError) as caught:
            ray.get(failed)
        assert caught.value.cause.args == (attempts,)
    with pytest.raises(KeyError):  # The error of an argument would come for ever.
        ray.get(describe.options(retry_exceptions=True, max_retries=-1).remote(failed))
