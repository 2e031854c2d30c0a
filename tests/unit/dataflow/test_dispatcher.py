"""One run of a pipeline: the order of its start and end, stopping it, and its error."""

import itertools
import threading

import pytest

from runtime import DataflowError, MisuseError, Timeout
from runtime.dataflow import BaseTask, Dispatcher, JobManager, TaskFactory
from tests.unit.dataflow.support import PATIENCE_S


class Notes:
    """An operator or service that notes when it is opened and closed."""

    def __init__(self, events):
        self.events = events

    def open(self):
        self.events.append(f"open {self.ctx.name}")

    def execute(self, item):
        return 1 / item

    def close(self):
        self.events.append(f"close {self.ctx.name}")


def idle():
    """Give no item now, and never end."""


@pytest.mark.parametrize("fails", [False, True])
def test_services_are_opened_before_the_operators_and_closed_after_them(env, fails):
    events = []
    env.register_service("model", Notes, events)
    env.register_service("judge", Notes, events)
    env.from_collection([0 if fails else 1]).sink(Notes, events, name="sink")
    if fails:
        with pytest.raises(DataflowError):
            env.submit()
    else:
        env.submit()
    assert events[:3] == ["open model", "open judge", "open sink"]
    assert events[3:] == ["close sink", "close judge", "close model"]


def test_a_service_that_cannot_open_keeps_the_operators_from_starting(env):
    class Model:
        def open(self):
            raise FileNotFoundError("weights")

    events = []
    env.register_service("model", Model)
    env.from_collection([1]).sink(Notes, events)
    with pytest.raises(DataflowError, match=r"model .*FileNotFoundError: weights"):
        env.submit()
    assert events == []


def test_an_error_ends_an_endless_pipeline_and_names_operator_replica_and_item(env):
    numbers = env.from_collection(itertools.count())
    numbers.sink(lambda n: 1 / (n - 5), name="invert", parallelism=2, queue_size=4)
    run = env.submit(blocking=False)
    with pytest.raises(DataflowError, match=r"invert \(replica 1\) has failed at 5") as raised:
        run.wait()
    error = raised.value
    assert (error.operator, error.replica, error.packet.payload) == ("invert", 1, 5)
    assert isinstance(error.__cause__, ZeroDivisionError)
    assert run.status == "failed"
    with pytest.raises(DataflowError):
        env.stop()


def test_the_result_has_the_counts_and_dead_letters_of_all_replicas(env):
    numbers = env.from_collection([0, 0, 1, 2, 4])
    numbers.map(lambda n: 4 // n, name="divide", parallelism=2, on_error="dead_letter").collect()
    run = env.submit(blocking=False)
    result = run.wait()
    counts = {"in": 5, "out": 3, "errors": 2}
    assert result.counts["divide"] == counts
    assert sorted(letter.replica for letter in result.dead_letters) == [0, 1]
    assert result.restarts == 0
    assert run.status == "finished"
    assert run.get_task_status()["divide"] == {"replicas": ["finished", "finished"], **counts}


def test_stop_ends_the_sources_and_loses_nothing_that_is_under_way(env):
    flowing = threading.Event()
    numbers = env.from_collection(itertools.count(), name="numbers")
    items = numbers.map(lambda n: n, parallelism=2, queue_size=4).collect()
    numbers.sink(lambda n: flowing.set())
    run = env.submit(blocking=False)
    assert flowing.wait(PATIENCE_S)
    result = env.stop()
    assert run.status == "stopped"
    assert sorted(items) == list(range(result.counts["numbers"]["out"]))


def test_a_full_queue_makes_the_source_wait(env):
    taken = []
    ahead = []

    def read():
        for number in range(300):
            ahead.append(number - len(taken))
            yield number

    env.from_collection(read()).sink(taken.append, queue_size=8)
    env.submit()
    # Beside the queue, a batch of two is in the hands of the sink, and one in those of the source.
    assert max(ahead) <= 8 + 2 + 2


def test_an_item_does_not_wait_for_its_batch_to_fill(env):
    first_items = ["only"]
    arrived = threading.Event()
    source = env.from_source(lambda: first_items.pop() if first_items else None)
    source.sink(lambda item: arrived.set())
    env.submit(blocking=False)
    assert arrived.wait(PATIENCE_S)


def test_a_wait_that_times_out_leaves_the_pipeline_running(env):
    env.from_source(idle).collect()
    run = env.submit(blocking=False)
    with pytest.raises(Timeout, match="still runs"):
        run.wait(0)
    assert run.status == "running"


def test_stop_drops_what_is_under_way_after_its_timeout(env, caplog):
    busy = threading.Event()
    seen = []

    class Stuck:
        def execute(self, item):
            seen.append(item)
            busy.set()
            self.ctx.aborted.wait(PATIENCE_S)

    env.from_collection(range(10)).sink(Stuck)
    run = env.submit(blocking=False)
    assert busy.wait(PATIENCE_S)
    env.stop(timeout=0)
    assert run.status == "stopped"
    assert seen == [0]
    assert "the items in flight are dropped" in caplog.text


def test_one_source_can_be_stopped_while_the_other_goes_on(env):
    stopped = threading.Event()

    class Prompts:
        def execute(self):
            return None

        def close(self):
            stopped.set()

    def answers():
        stopped.wait(PATIENCE_S)
        yield from range(3)

    env.from_source(Prompts).collect()
    items = env.from_source(answers).collect()
    run = env.submit(blocking=False)
    with pytest.raises(MisuseError, match="has no source 'collect'"):
        run.receive_stop_signal("collect")
    run.receive_stop_signal("Prompts")
    run.wait(PATIENCE_S)
    assert items == [0, 1, 2]


def test_a_dispatcher_that_is_made_by_hand_runs_when_it_is_submitted(env):
    items = []
    env.from_collection([1, 2]).sink(lambda item: items.append(item))
    dispatcher = Dispatcher(env.graph, env)
    assert dispatcher.status == "created"
    dispatcher.submit()
    dispatcher.wait(PATIENCE_S)
    assert (dispatcher.status, items) == ("finished", [1, 2])


def test_a_job_manager_finds_a_pipeline_by_its_id_also_after_its_end(env):
    env.from_source(idle).collect()
    manager = JobManager()
    job_id = manager.submit(env)
    assert manager.status(job_id)["status"] == "running"
    manager.stop(job_id)
    assert manager.status(job_id)["status"] == "stopped"
    with pytest.raises(MisuseError, match=f"no pipeline 'other'; there are: .*{job_id}"):
        manager.status("other")


def test_the_task_factory_makes_each_replica(env):
    made = []

    class Factory(TaskFactory):
        def create_task(self, name, ctx):
            made.append((name, ctx.parallel_index))
            return BaseTask(ctx)

    env.task_factory = Factory(env)
    env.from_collection([1]).sink(str, parallelism=2)
    env.submit()
    assert sorted(made) == [("collection", 0), ("str", 0), ("str", 1)]
