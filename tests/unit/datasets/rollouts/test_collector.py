"""Loop over rollouts whose calls fail, on one rank and on two, in a job of threads."""

import asyncio
import errno
from collections import Counter, defaultdict
from concurrent.futures import Future
from queue import SimpleQueue
from types import SimpleNamespace

import pytest

from runtime import MisuseError, RemoteError, RoleGroup, ShardedDataset
from runtime.calls import context
from runtime.calls.calling import failing
from runtime.data import blend
from runtime.datasets.rollouts import calls as prompt_calls
from runtime.datasets.rollouts import collector, loop, put_off, ranks, retries, unreachable
from runtime.errors import DatasetError, NotExposedError, PeerLostError, ValueLostError
from runtime.wire import codec
from tests.unit.control.threaded_job import WAIT_S, ThreadedJob, find_wait


@pytest.fixture
def job(monkeypatch):
    monkeypatch.setattr(retries, "PAUSE_S", 0.001)
    monkeypatch.setattr(prompt_calls, "_POLL_INTERVAL_S", 0.001)
    monkeypatch.setattr(collector, "_skipped_by_loop", defaultdict(dict))
    monkeypatch.setattr(collector, "_skipped_by_method", {})
    monkeypatch.setattr(collector.pulse, "bottlenecks_by_loop", {})
    with ThreadedJob(driver=1, trainer=2, engine=1) as job:
        yield job


def serve(job, handler):
    async def generate(prompt):
        return handler(prompt)

    job["engine-0"].export("generate", generate)


def make_rollouts(prompts=range(5), **options):
    options = {"global_batch_size": 2} | options
    return loop.rollouts(prompts, RoleGroup("engine"), "generate", **options)


def test_only_a_loop_that_begins_within_a_step_is_its_evaluation(job):
    serve(job, lambda prompt: prompt)
    training, other = make_rollouts(range(10)), make_rollouts(range(10))
    alternating = zip(training, other, strict=True)
    next(alternating)
    next(alternating)
    assert training._collector._evaluating_s == other._collector._evaluating_s == 0

    list(make_rollouts())
    evaluating_s = training._collector._evaluating_s
    counted_s = training._collector._meter._evaluating_s
    next(alternating)
    assert training._collector._meter._evaluating_s == counted_s + evaluating_s > counted_s
    assert training._collector._evaluating_s == 0


def test_no_call_outlasts_a_batch_of_roles_that_take_turns(job, monkeypatch):
    monkeypatch.setattr(context.get_identity().job, "collocations", [{"driver", "engine"}])
    running = []

    async def generate(prompt):
        running.append(prompt)
        await asyncio.sleep(0.05 if prompt == "canary" else 0)
        running.remove(prompt)
        return prompt

    job["engine-0"].export("generate", generate)
    batches = make_rollouts(["first", "second", "canary"], global_batch_size=1)
    iterator = iter(batches)
    next(iterator)
    window = batches._collector._window
    batches._collector._calls._last_error = ValueError("an earlier prompt has failed")
    window.retries.canary = retries.Prompt(2)
    batches._collector._calls.start([window.retries.canary])
    assert (next(iterator), running, window.retries.canary) == (["second"], [], None)


def test_a_prompt_that_cannot_be_read_is_skipped_and_named(job, caplog):
    serve(job, lambda prompt: prompt)
    batches = make_rollouts(ShardedDataset(range(5)).map(lambda number: 12 // (number - 2)))
    assert [prompt for batch in batches for prompt in batch] == [-6, -12, 12, 6]
    assert "position 2 of epoch 0 is skipped" in caplog.text
    assert "cannot be read: ZeroDivisionError" in caplog.text


def test_no_prompt_is_skipped_while_none_can_be_read(job):
    serve(job, lambda prompt: prompt)
    batches = make_rollouts(ShardedDataset(range(5)).map(lambda number: number / 0))
    with pytest.raises(DatasetError, match="cannot be read: ZeroDivisionError"):
        list(batches)
    assert batches.state_dict()["position"] == 0


def test_a_resume_trains_each_prompt_once_in_each_epoch(job):
    serve(job, lambda prompt: None if prompt == 1 else prompt)
    batches = make_rollouts(epochs=2)
    expected = [[0, 2], [3, 4], [0, 2], [3, 4]]
    states = [batches.state_dict() for _ in batches]
    assert [state["position"] for state in states] == [3, 5, 8, 10]
    with pytest.raises(MisuseError, match="has ended"):
        list(batches)
    for done, state in enumerate(states, 1):
        batches.load_state_dict(state)
        assert list(batches) == expected[done:]
        assert batches.state_dict()["filtered"] == 2


@pytest.mark.parametrize(("weights", "rest"), [([1, 1], "cCdD"), ([0, 0, 1], "xy")])
def test_a_changed_blend_begins_with_the_owed_prompts(job, weights, rest):
    serve(job, lambda prompt: prompt)
    datasets = [list("abcd"), list("ABCD"), list("xy")]
    state = make_rollouts(blend(datasets[:2], [5, 6])).state_dict()
    changed = blend(datasets[: len(weights)], weights, allow_changes=True)
    batches = make_rollouts(ShardedDataset(changed).map(str))
    batches.load_state_dict(state | {"position": 4, "owed": [0, 1]})
    batches.load_state_dict(batches.state_dict())
    assert "".join(prompt for batch in batches for prompt in batch) == f"Aa{rest}"


def test_by_default_no_call_begins_ahead_and_a_load_sets_the_running_loop_back(job):
    called = []
    serve(job, lambda prompt: called.append(prompt) or prompt)
    batches = make_rollouts(ShardedDataset(range(5)))
    state = batches.state_dict()
    running = iter(batches)
    assert next(running) == [0, 1]
    job.settle()
    assert called == [0, 1]
    batches.load_state_dict(state)
    assert list(running) == [[0, 1], [2, 3], [4]]


def test_wrong_arguments_and_states_are_refused(job):
    batches = make_rollouts(prefetch=0)
    state = batches.state_dict()
    for call, words in [
        (lambda: loop.rollouts([1], [], "generate", global_batch_size=1), "workers is a list"),
        (lambda: make_rollouts(ShardedDataset([1]), shuffle=True), "go to ShardedDataset"),
        (lambda: make_rollouts(ShardedDataset([1]), seed=0), "go to ShardedDataset"),
        (lambda: make_rollouts(prefetch=1), "older than max_staleness=0"),
        (lambda: batches.load_state_dict({}), "is not the state_dict"),
        (lambda: batches.load_state_dict(state | {"format": 3}), "reads up to format 2"),
        (lambda: make_rollouts(range(6)).load_state_dict(state), "was saved with"),
    ]:
        with pytest.raises(MisuseError, match=words):
            call()
    with pytest.raises(NotExposedError):
        list(batches)


def test_an_outage_at_the_end_is_named_once_and_waited_out(job, caplog, monkeypatch):
    # The wait must outlast the test, though its calls take no time.
    monkeypatch.setattr(put_off, "_CALLS_TO_WAIT_PER_PROMPT", 10**9)
    monkeypatch.setattr(put_off, "_CALLS_TO_WAIT_AT_FIRST", 10**9)
    failures = Counter()

    def generate(prompt):
        if prompt >= 10 and failures.total() < 100:
            failures[prompt] += 1
            raise RuntimeError("the judge has answered 503")
        return prompt

    serve(job, generate)
    assert list(make_rollouts(range(16), global_batch_size=8)) == [[*range(8)], [*range(8, 16)]]
    assert caplog.text.count("is deferred") == 1
    assert caplog.text.count("retries these for up to half an hour") == 1


def test_a_resume_gives_a_prompt_that_was_put_off_only_its_last_try(job, caplog):
    called = []
    serve(job, lambda prompt: called.append(prompt) or 12 // (prompt - 1))
    batches = make_rollouts()
    first_state = batches.state_dict()
    assert next(iter(batches)) == [-12, 12]
    assert job["driver-0"].metrics["rollouts/generate/put_off"] == 1
    state = batches.state_dict()
    assert (state["format"], state["owed"]) == (2, [1, 1])
    assert state.keys() == first_state.keys()

    called.clear()
    resumed = make_rollouts()
    resumed.load_state_dict(state)
    assert resumed.state_dict() == state
    assert list(resumed) == [[6, 4]]
    assert called == [3, 4, 1]
    assert "raise ConnectionError" in caplog.messages[-1]


def test_a_prompt_stays_put_off_in_a_changed_blend(job):
    serve(job, lambda prompt: prompt)
    datasets = [list("abcd"), list("ABCD"), list("xy")]
    state = make_rollouts(blend(datasets[:2], [5, 6])).state_dict()
    batches = make_rollouts(blend(datasets, [0, 0, 1], allow_changes=True), global_batch_size=1)
    batches.load_state_dict(state | {"format": 2, "position": 4, "owed": [0, 1, 0]})
    assert "".join(prompt for [prompt] in batches) == "axyA"


def test_a_prompt_that_always_fails_is_skipped_and_shown(job, caplog):
    serve(job, lambda prompt: 12 // (prompt - 1))
    assert list(make_rollouts()) == [[-12, 12], [6, 4]]
    assert caplog.text.count("which will be retried") == 1
    assert caplog.text.count("the prompt 1 (position 1 of epoch 0) is skipped") == 1
    metrics = {name.rpartition("/")[2]: value for name, value in job["driver-0"].metrics.items()}
    assert metrics.pop("repeated") > 0
    assert {name: value for name, value in metrics.items() if value} == {"skipped": 1}
    assert collector._skipped_by_method == {}


def test_a_second_try_avoids_the_workers_that_keep_failing(monkeypatch):
    # Each pause is over by the next call, as it is after a training step of minutes.
    monkeypatch.setattr(failing, "_FIRST_PAUSE_S", 1e-9)
    monkeypatch.setattr(failing, "_MAX_PAUSE_S", 1e-9)
    failures = Counter()

    async def fail(prompt):
        failures[prompt] += 1
        raise ValueError("the server is dead")

    with ThreadedJob(driver=1, engine=3) as job:
        serve(job, lambda prompt: prompt)
        job["engine-1"].export("generate", fail)
        job["engine-2"].export("generate", fail)
        RoleGroup("engine")[0].call("generate", 0).result(WAIT_S)
        for rank in [1, 2] * 3:
            assert RoleGroup("engine")[rank : rank + 1].call_any("generate", 0).exception(WAIT_S)
        failures.clear()
        assert list(make_rollouts(global_batch_size=1)) == [[0], [1], [2], [3], [4]]
    assert set(failures.values()) == {1}


def test_a_wait_without_an_open_call_is_named_like_the_calls(job):
    serve(job, lambda prompt: prompt)
    batches = make_rollouts()
    loop_over_batches = iter(batches)
    next(loop_over_batches)
    assert [wait.what for wait in batches._collector.list_awaited()] == ["engine.generate()"]


def test_a_loop_that_waits_for_repeats_names_the_prompt(job, monkeypatch):
    calls = Counter()
    may_succeed = Future()

    async def generate(prompt):
        calls[prompt] += 1
        if prompt == 9 and calls[prompt] < 3:
            raise ValueError
        if prompt == 9:
            await asyncio.wrap_future(may_succeed)
        return prompt

    monkeypatch.setattr(collector, "_REPORT_INTERVAL_S", 0)
    job["engine-0"].export("generate", generate)
    looping = job["driver-0"].start(list, make_rollouts(range(10)))
    assert find_wait("repeats of engine.generate() for the prompt at position 9")
    may_succeed.set_result(None)
    assert len(looping.result(WAIT_S)) == 5
    assert collector.pulse.bottlenecks_by_loop["engine.generate()", 10].waiting_share > 0


@pytest.mark.parametrize(("error", "tries"), [(MisuseError, 30), (OSError, 8)])
def test_an_outage_warns_once_and_raises_in_the_end(job, monkeypatch, caplog, error, tries):
    def fail(_prompt):
        raise error("the engine is down")

    monkeypatch.setattr(prompt_calls, "_CANARIES_BEFORE_ERROR", 8)
    serve(job, fail)
    with pytest.raises(RemoteError, match=f"also failed in {tries} tries"):
        list(make_rollouts())
    (warning,) = [text for text in caplog.messages if "fails for every prompt" in text]
    assert "the engine is down" in warning


def test_a_prompt_that_cannot_reach_its_tool_is_never_skipped(job, monkeypatch, caplog):
    calls = Counter()

    def use_tool(prompt):
        calls[prompt] += 1
        if prompt in (1, 3) and calls[prompt] < 12:
            raise ConnectionRefusedError
        return prompt

    serve(job, use_tool)
    assert list(make_rollouts()) == [[0, 1], [2, 3], [4]]
    assert caplog.text.count("cannot reach a server") == 2

    calls.clear()
    monkeypatch.setattr(prompt_calls, "_MAX_UNREACHABLE_S", 0)
    with pytest.raises(RemoteError, match="that it needs for the prompt 1"):
        list(make_rollouts())


def test_a_handler_that_returns_nothing_is_named(job):
    serve(job, lambda prompt: None)
    with pytest.raises(MisuseError, match="None for every prompt"):
        list(make_rollouts())


def test_the_seventh_loss_of_a_value_raises(job, monkeypatch):
    # Each value lives when its call returns, and has died when its batch is complete.
    is_lost = iter([False, True] * 7)
    monkeypatch.setattr(collector, "_holds_lost_value", lambda result: next(is_lost))
    serve(job, str)
    with pytest.raises(ValueLostError, match="lost 7 times"):
        list(make_rollouts([0]))
    assert list(is_lost) == []


@pytest.mark.parametrize("state", ["running", "starting", "failed"])
def test_only_an_error_of_an_undelivered_request_counts_as_unreachable(monkeypatch, state):
    def send(error):
        return codec.decode_error(*codec.encode_error(error), role="engine", rank=0)

    tool = SimpleNamespace(role="tool", rank=0, state=state)
    monkeypatch.setattr(unreachable, "members", lambda: [tool])
    lost = PeerLostError("gone", "tool-0.0", "tool", 0, "host", "SIGKILL")
    for error, expected in [
        (send(ConnectionError()), True),
        (send(ConnectionResetError()), False),
        (send(ValueError()), False),
        (ExceptionGroup("", [ValueError(), OSError(errno.EHOSTUNREACH, "")]), True),
        (TimeoutError(), state == "starting"),
        (lost, False),
        (send(lost), state == "failed"),
    ]:
        assert unreachable.is_unreachable(error) == expected, error


@pytest.fixture
def make_for_rank(job, monkeypatch):
    """Provide a function that makes a trainer's rollouts. Each trainer gets its own inbox."""
    inboxes = defaultdict(SimpleQueue)

    def take_own_message(timeout):
        return inboxes[context.get_identity().info.rank].get(timeout=timeout)

    def make(rank, **options):
        monkeypatch.setattr(ranks, "_deliver", lambda message: inbox.put(message))
        inbox = inboxes[rank]
        return job[f"trainer-{rank}"].run(make_rollouts, **options)

    free_lock = SimpleNamespace(acquire=lambda blocking: True, release=lambda: None)
    monkeypatch.setattr(ranks, "_inbox_lock", free_lock)
    monkeypatch.setattr(ranks, "_inbox", SimpleNamespace(get=take_own_message))
    serve(job, int)
    return make


@pytest.mark.parametrize("early_rank", range(2))
def test_all_ranks_get_the_same_batches_and_no_rest_that_is_too_short(
    job, make_for_rank, early_rank
):
    late_rank = 1 - early_rank
    early = job[f"trainer-{early_rank}"].start(list, make_for_rank(early_rank))
    assert find_wait("all ranks to ask for a batch").on == (f"trainer-{late_rank}",)
    late = job[f"trainer-{late_rank}"].start(list, make_for_rank(late_rank))
    assert early.result(WAIT_S) == late.result(WAIT_S) == [[0, 1], [2, 3, 4]]
    assert type(early.result()[0]) is list


def test_ranks_with_other_arguments_all_get_the_error(job, make_for_rank):
    batches = [make_for_rank(rank, epochs=1 + rank) for rank in range(2)]
    loops = [job[f"trainer-{rank}"].start(list, batches[rank]) for rank in range(2)]
    for each in loops:
        with pytest.raises(MisuseError, match=r"with epochs 1 \(trainer-1 has 2\)\. All"):
            each.result(WAIT_S)


def test_a_rank_that_is_set_apart_as_a_worker_does_not_loop(job):
    workers = RoleGroup("trainer")[1:]
    assert len(job["trainer-0"].run(ranks.LoopingRanks, workers, "a loop")) == 1
    with pytest.raises(MisuseError, match="trainer-1 is one of the workers"):
        job["trainer-1"].run(ranks.LoopingRanks, workers, "a loop")
