"""Give each request the weights that its caller expects, also with late senders and resumes."""

import asyncio
import threading
from contextlib import nullcontext
from functools import partial
from types import SimpleNamespace

import pytest
import torch

from runtime import (
    DataQueue,
    MisuseError,
    PeerLostError,
    RoleGroup,
    Timeout,
    WeightReceiver,
    WeightSender,
)
from runtime.base import weight_versions, work_origins
from runtime.datasets.rollouts import collector, ranks
from runtime.datasets.rollouts.loop import rollouts
from runtime.weights.receive import shared_updates, update_waits
from tests.unit.control.threaded_job import WAIT_S, find_wait, wait_until
from tests.unit.weights.small_engine import Engine, make_weights


@pytest.fixture(autouse=True)
def _check_often(monkeypatch):
    monkeypatch.setattr(update_waits, "_CHECK_INTERVAL_S", 0.01)
    monkeypatch.setattr(shared_updates, "_RESUME_CHECK_INTERVAL_S", 0)


def publish(job, worker, sender, version):
    job[worker].run(sender.publish, version, tensors=make_weights(version))


def call(job, caller, *args):
    return job[caller].run(lambda: RoleGroup("near")[0].call("generate", *args))


def start_engine(job):
    engine = Engine(job, "near-0", replica=[0])

    async def generate(min_version=None):
        return await engine.receiver.update_async(min_version)

    engine.worker.export("generate", generate)
    return engine


@pytest.fixture
def late_sender(job):
    """Provide the sender of trainer-1, which is at version 1 while trainer-0 has published 2."""
    senders = {name: job.open_sender(name, {}) for name in ("trainer-0", "trainer-1")}
    for name, sender in senders.items():
        publish(job, name, sender, 1)
    start_engine(job).update()
    senders["trainer-0"].publish_async(2, tensors=make_weights(2))
    return senders["trainer-1"]


def test_only_the_request_of_a_sender_that_is_ahead_waits_for_the_others(job, late_sender):
    ahead = call(job, "trainer-0")
    find_wait("weights 'policy'")
    assert call(job, "trainer-1").result(WAIT_S) == call(job, "far-0").result(WAIT_S) == 1
    assert not ahead.done()
    publish(job, "trainer-1", late_sender, 2)
    assert ahead.result(WAIT_S) == 2


def test_a_request_through_an_agent_waits_for_the_version_of_the_agents_caller(job, late_sender):
    async def play():
        return await RoleGroup("near")[:1].call_any("generate")

    job["far-0"].export("play", play)
    ahead = job["trainer-0"].run(lambda: RoleGroup("far")[0].call("play"))
    find_wait("weights 'policy'")
    publish(job, "trainer-1", late_sender, 2)
    assert ahead.result(WAIT_S) == 2


def test_a_request_fails_if_its_callers_version_will_never_be_complete(job, late_sender):
    ahead = call(job, "trainer-0")
    job.kill("trainer-1")
    with pytest.raises(PeerLostError, match=r"needs version 2 .* a sender was lost"):
        ahead.result(WAIT_S)
    assert call(job, "far-0").result(WAIT_S) == 1


@pytest.mark.parametrize("resumed_version", [1, 3])
def test_a_wait_for_the_next_version_ends_at_a_resume(job, resumed_version):
    sender = job.open_sender("trainer-1", {}, ranks=[1])
    publish(job, "trainer-1", sender, 3)
    engine = Engine(job, "near-0", replica=[0])
    engine.update()
    waiting = engine.worker.start(engine.update, min_version=4)
    wait_until(lambda: engine.receiver._updates._running)

    job.kill("trainer-1")
    publish(job, "trainer-0", job.open_sender("trainer-0", {}, ranks=[0]), resumed_version)
    assert waiting.result(WAIT_S) == resumed_version
    if resumed_version == 1:
        for _ in range(2):  # A queue's backlog names undone steps.
            with pytest.raises(PeerLostError, match=r"version 3 .* was undone"):
                engine.update(min_version=3)
    with pytest.raises(Timeout):
        engine.update(min_version=resumed_version + 1, timeout=0.1)


@pytest.mark.parametrize("held_version", [None, 2, 3], ids=["restarted", "far", "just below"])
@pytest.mark.parametrize("label", [None, 4])
def test_a_wait_for_an_undone_version_from_a_queues_backlog_raises(job, held_version, label):
    sender = job.open_sender("trainer-0", {}, ranks=[0])
    engine = Engine(job, "near-0", replica=[0])
    reader = engine.worker.run(DataQueue, "steps", is_master=True)
    writer = job["trainer-0"].run(DataQueue, "steps")
    publish(job, "trainer-0", sender, 4)
    job["trainer-0"].run(writer.put, 4, 4, version=label)
    publish(job, "trainer-0", sender, held_version or 1)
    job["trainer-0"].run(writer.put, 4)  # The resumed trainer asks ahead.
    if held_version is not None:
        engine.update()

    for _ in range(2):
        [step] = engine.worker.run(reader.get)
        with pytest.raises(PeerLostError, match=r"version 4 .* was undone"):
            engine.update(min_version=step, timeout=WAIT_S)
    [step] = engine.worker.run(reader.get)
    with pytest.raises(Timeout):
        engine.update(min_version=step, timeout=0.1)


def resume_behind_a_backlog(job, reader_name, last_version):
    """Put step 4 at `last_version`, go back to 3, and put step 4 again. Return the reader's end."""
    reader = job[reader_name].run(DataQueue, "steps", is_master=True)
    publish(job, "trainer-1", job.open_sender("trainer-1", {}, ranks=[1]), last_version)
    job["trainer-1"].run(lambda: DataQueue("steps").put(4, version=4))
    job.kill("trainer-1")
    sender = job.open_sender("trainer-0", {}, ranks=[0])
    publish(job, "trainer-0", sender, 3)
    job["trainer-0"].run(lambda: DataQueue("steps").put(4, version=4))
    return reader, sender


@pytest.mark.parametrize("last_version", [3, 4], ids=["put first", "published first"])
def test_each_task_of_an_agent_passes_on_where_its_step_has_come_from(job, last_version):
    reader, sender = resume_behind_a_backlog(job, "far-0", last_version)
    start_engine(job).update()

    async def play(step):
        await asyncio.sleep(0.05)
        return await RoleGroup("near")[:1].call_any("generate", step)

    async def serve():
        games = [asyncio.create_task(play(*await reader.get_async())) for _ in range(2)]
        with pytest.raises(PeerLostError, match=r"version 4 .* was undone"):
            await games[0]
        await asyncio.to_thread(publish, job, "trainer-0", sender, 4)
        return await games[1]

    job["far-0"].export("serve", serve)
    assert job["far-0"].run(lambda: RoleGroup("far")[0].call("serve")).result(WAIT_S) == 4


@pytest.mark.parametrize("held_version", [None, 3], ids=["restarted", "resumed"])
def test_all_ranks_raise_if_one_has_taken_an_undone_step(job, held_version):
    reader, sender = resume_behind_a_backlog(job, "near-0", 4)
    ranks = [Engine(job, name, replica=[0, 1]) for name in ("near-0", "near-1")]
    if held_version is not None:
        for update in [rank.worker.start(rank.update) for rank in ranks]:
            update.result(WAIT_S)

    def start_step():
        work_origins.taken.clear()  # The ranks share this process.
        other = ranks[1].worker.start(ranks[1].update, min_version=4)
        wait_until(lambda: ranks[1].receiver._updates._running)
        return other, ranks[0].worker.start(lambda: ranks[0].update(min_version=reader.get()[0]))

    for update in start_step():
        with pytest.raises(PeerLostError, match=r"version 4 .* was undone"):
            update.result(WAIT_S)
    updates = start_step()
    publish(job, "trainer-0", sender, 4)
    assert [update.result(WAIT_S) for update in updates] == [4, 4]


def test_a_loop_that_takes_prompts_follows_a_resume_that_it_has_slept_through(job):
    sender = job.open_sender("trainer-0", {}, ranks=[0])
    engine = Engine(job, "near-0", replica=[0])
    prompts = DataQueue("prompts", is_master=True)
    publish(job, "trainer-0", sender, 5)
    version = engine.update()
    publish(job, "trainer-0", sender, 3)
    prompts.put("prompt")
    prompts.get()
    assert engine.update(min_version=version + 1, timeout=WAIT_S) == 3
    with pytest.raises(Timeout):
        engine.update(min_version=4, timeout=0.1)


def test_a_loop_over_prompts_from_before_its_first_step_follows_a_resume(job):
    sender = job.open_sender("trainer-0", {}, ranks=[0])
    engine = Engine(job, "near-0", replica=[0])
    prompts = DataQueue("prompts", is_master=True)
    publish(job, "trainer-0", sender, 0)
    prompts.put(*range(9))
    publish(job, "trainer-0", sender, 5)
    version = engine.update()
    publish(job, "trainer-0", sender, 3)
    prompts.get()
    assert engine.update(min_version=version + 1, timeout=WAIT_S) == 3
    prompts.get()
    with pytest.raises(Timeout):
        engine.update(min_version=4, timeout=0.1)


def test_a_controllers_calls_do_not_carry_the_origin_of_its_samples(job):
    sender = job.open_sender("trainer-0", {}, ranks=[0])
    engine = start_engine(job)
    samples = job["far-0"].run(DataQueue, "samples", is_master=True)
    publish(job, "trainer-0", sender, 4)
    engine.worker.run(lambda: DataQueue("samples").put("sample", version=engine.update()))
    job["far-0"].run(samples.get)
    assert work_origins.find_work_origins()["policy"].publication.version == 4
    assert work_origins.list_passed_on(()) == ()


def test_a_controller_may_ask_ahead_once_a_call_has_got_the_resumed_version(job):
    sender = job.open_sender("trainer-0", {}, ranks=[0])
    start_engine(job)
    metrics = job["far-0"].run(DataQueue, "metrics", is_master=True)
    publish(job, "trainer-0", sender, 4)
    DataQueue("metrics").put({"loss": 0.5})
    job["far-0"].run(metrics.get)
    assert call(job, "far-0", 4).result(WAIT_S) == 4
    assert work_origins.list_passed_on(())
    publish(job, "trainer-0", sender, 1)
    assert call(job, "far-0", 1).result(WAIT_S) == 1
    assert not work_origins.list_passed_on(())


def test_a_resume_drops_the_samples_that_an_agent_has_made_with_undone_weights(job):
    sender = job.open_sender("trainer-0", {}, ranks=[0])
    start_engine(job)
    samples = DataQueue("samples", is_master=True)
    agents_end = job["far-0"].run(DataQueue, "samples")
    for step, label in [(3, "kept"), (4, "undone"), (3, "resumed"), (4, "new")]:
        publish(job, "trainer-0", sender, step)
        version = call(job, "far-0").result(WAIT_S)
        weight_versions.received.clear()  # The agent shares this process with the engine.
        job["far-0"].run(agents_end.put, label, version=version)
    assert samples.get(4, min_version=0) == ["kept", "resumed", "new"]


def test_a_request_after_a_resume_waits_although_the_last_sample_was_undone(job):
    sender = job.open_sender("trainer-0", {}, ranks=[0])
    engine = Engine(job, "near-0", replica=[0])
    samples = job["near-0"].run(DataQueue, "samples", is_master=True)
    publish(job, "trainer-0", sender, 4)
    engine.worker.run(samples.put, "undone", version=engine.update())
    publish(job, "trainer-0", sender, 1)
    engine.update()
    with pytest.raises(Timeout):
        engine.update(min_version=2, timeout=0.1)


def test_the_loops_of_all_ranks_follow_a_resume(job):
    sender = job.open_sender("trainer-0", {}, ranks=[0])
    ranks = [Engine(job, name, replica=[0, 1]) for name in ("near-0", "near-1")]
    for asked, published in [(3, 3), (4, 1), (2, 2)]:
        updates = [rank.worker.start(rank.update, min_version=asked) for rank in ranks]
        publish(job, "trainer-0", sender, published)
        assert [update.result(WAIT_S) for update in updates] == [published] * 2


def test_a_loop_repeats_a_round_that_has_fallen_between_the_resumes_of_two_policies(job):
    names = ("white", "black")
    senders = [job.open_sender("trainer-0", make_weights(0), name, ranks=[0]) for name in names]
    white, black = (job.open_receiver("trainer-0", make_weights(0), name) for name in names)
    samples = DataQueue("samples", is_master=True)

    def play(last_version, timeout=WAIT_S):
        version = white.update(last_version + 1, timeout)
        samples.put(black.update(version), version=version)
        return version

    for sender in senders:
        sender.publish(15)
    play(14)
    senders[0].publish(10)
    assert play(15) == 10
    senders[1].publish(10)
    assert play(10) == 10
    assert samples.get(3, min_version=0) == [10]
    with pytest.raises(Timeout):
        play(10, timeout=0.1)


def test_a_loop_repeats_a_step_whose_first_policy_is_from_before_the_resume(job):
    names = ("white", "black", "judge")
    senders = [job.open_sender("trainer-0", make_weights(0), name, ranks=[0]) for name in names]
    receivers = [job.open_receiver("trainer-0", make_weights(0), name) for name in names]
    samples = DataQueue("samples", is_master=True)

    for sender in senders:
        sender.publish(5)
    versions = [receiver.update() for receiver in receivers]
    senders[0].publish(6)
    versions[0] = receivers[0].update(6)
    for sender in senders:
        sender.publish(3)
    versions[1:] = [receiver.update(6, WAIT_S) for receiver in receivers[1:]]
    samples.put(versions, version=6)

    versions = [each.update(each.version + 1, WAIT_S) for each in receivers]
    samples.put(versions, version=3)
    assert samples.get(2, min_version=0) == [[3, 3, 3]]
    for receiver in receivers:
        with pytest.raises(Timeout):
            receiver.update(4, timeout=0.1)


@pytest.mark.parametrize("is_waiting", [False, True], ids=["resume first", "wait first"])
def test_all_ranks_repeat_a_round_that_one_has_put_between_two_resumes(job, is_waiting):
    names = ("white", "black")
    senders = [job.open_sender("trainer-0", make_weights(0), name, ranks=[0]) for name in names]
    receivers = {
        worker: [job.open_receiver(worker, make_weights(0), name, replica=[0, 1]) for name in names]
        for worker in ("near-0", "near-1")
    }
    samples = job["near-0"].run(DataQueue, "samples", is_master=True)

    def play(worker, last_version):
        white, black = receivers[worker]
        version = white.update(last_version + 1, WAIT_S)
        return version, black.update()

    def start_round(last_version):
        first = job["near-0"].start(play, "near-0", last_version)
        wait_until(lambda: receivers["near-0"][0]._updates._running)
        weight_versions.last_put_weights.clear()  # The ranks share this process.
        return first, job["near-1"].start(play, "near-1", last_version)

    def finish_round(rounds):
        [versions] = {each.result(WAIT_S) for each in rounds}
        job["near-0"].run(samples.put, versions, version=versions[0])

    for sender in senders:
        sender.publish(15)
    finish_round(start_round(14))
    senders[0].publish(10)
    finish_round(start_round(15))
    if is_waiting:
        rounds = start_round(10)
        wait_until(lambda: receivers["near-1"][0]._updates._running)
        senders[1].publish(10)
    else:
        senders[1].publish(10)
        rounds = start_round(10)
    finish_round(rounds)
    assert job["near-0"].run(samples.get, 3, min_version=0) == [(10, 10)]


def test_a_loop_follows_a_resume_after_a_transfer_has_broken_off(job):
    def load(batch):
        if batch[0][1][0] == 4:
            raise MemoryError

    sender = job.open_sender("trainer-0", {}, ranks=[0])
    receiver = job.open_receiver("near-0", load=load, replica=[0])
    publish(job, "trainer-0", sender, 3)
    job["near-0"].run(receiver.update)
    publish(job, "trainer-0", sender, 4)
    with pytest.raises(MemoryError):
        job["near-0"].run(receiver.update, 4)
    publish(job, "trainer-0", sender, 1)
    assert job["near-0"].run(receiver.update, 4) == 1


def test_a_request_for_its_callers_undone_version_gets_no_lower_one(job):
    sender = job.open_sender("trainer-0", {}, ranks=[0])
    publish(job, "trainer-0", sender, 2)
    engine = start_engine(job)
    engine.update()
    publish(job, "trainer-0", sender, 3)
    sender.release()
    waiting = call(job, "trainer-0", 3)
    find_wait("weights 'policy'")
    publish(job, "trainer-0", sender, 1)
    with pytest.raises(PeerLostError, match=r"version 3 .* was undone"):
        waiting.result(WAIT_S)
    assert engine.receiver.version == 1


def test_a_wait_outlasts_a_resume_if_its_version_was_not_undone_or_its_caller_knows(job):
    sender = job.open_sender("trainer-0", {}, ranks=[0])
    publish(job, "trainer-0", sender, 3)
    start_engine(job).update()
    distant = call(job, "trainer-0", 9)
    find_wait("weights 'policy'")
    publish(job, "trainer-0", sender, 1)
    informed = call(job, "trainer-0", 2)
    assert call(job, "far-0").result(WAIT_S) == 1
    publish(job, "trainer-0", sender, 2)
    assert informed.result(WAIT_S) == 2
    publish(job, "trainer-0", sender, 9)
    assert distant.result(WAIT_S) == 9


def test_two_requests_that_hold_each_others_policy_go_on(job):
    sides = ("white", "black")
    senders = [WeightSender(side, make_weights(1), ranks=[0]) for side in sides]
    models = {side: make_weights(0) for side in sides}
    receivers = {}
    for side, sender in zip(sides, senders, strict=True):
        job.cleanups.callback(sender._publisher._free_copy)
        job.cleanups.callback(sender._publisher.server.close)
        receivers[side] = job["near-0"].run(WeightReceiver, side, models[side], replica=[0])
        job.cleanups.callback(receivers[side]._state.close)
        sender.publish(1)
    thinking = []

    async def generate(first, second):
        versions = {first: await receivers[first].update_async()}
        thinking.append(first)
        while len(thinking) < 3:  # noqa: ASYNC110 - another thread changes it
            await asyncio.sleep(0.01)
        versions[second] = await receivers[second].update_async()
        return [models[side]["w"][0].item() - versions[side] for side in sides]

    job["near-0"].export("generate", generate)
    games = [call(job, "trainer-0", *order) for order in (sides, sides[::-1])]
    wait_until(lambda: len(thinking) == 2)
    for sender in senders:
        sender.publish(2, tensors=make_weights(2))
    thinking.append("published")
    assert [game.result(WAIT_S) for game in games] == [[0, 0], [0, 0]]


@pytest.mark.parametrize("pause_mode", ["wait", "keep"])
@pytest.mark.parametrize("wrap", [lambda load: load, partial], ids=["method", "function"])
def test_a_half_written_model_answers_nothing(job, wrap, pause_mode):
    class Model(torch.nn.Identity):
        def load_weights(self, batch):
            if batch[0][1][0] == 1:
                raise MemoryError

    model = Model()
    trained = torch.nn.Identity()
    sender = job.open_sender("trainer-0", trained, ranks=[0])
    load = wrap(model.load_weights)
    receiver = job.open_receiver("near-0", load=load, replica=[0], pause_mode=pause_mode)
    publish(job, "trainer-0", sender, 1)
    with pytest.raises(MemoryError):
        job["near-0"].run(receiver.update)
    with pytest.raises(PeerLostError, match="half written"):
        model(1)
    assert trained(1) == 1
    publish(job, "trainer-0", sender, 2)
    assert model(job["near-0"].run(receiver.update)) == 2


@pytest.mark.parametrize("breaks_off", [False, True])
def test_a_thread_that_wakes_during_an_in_flight_update_sees_no_half_written_model(job, breaks_off):
    is_at_tool, tool_has_answered, has_computed = (threading.Event() for _ in range(3))

    class Model(torch.nn.Module):
        layers = (0, 0)

        def forward(self):
            has_computed.set()
            return self.layers

        def load_weights(self, batch):
            self.layers = (1, 0)
            tool_has_answered.set()
            has_computed.wait(0.3)
            if breaks_off:
                raise MemoryError
            self.layers = (1, 1)

    def generate():
        is_at_tool.set()
        tool_has_answered.wait(WAIT_S)
        return model()

    model = Model()
    publish(job, "trainer-0", job.open_sender("trainer-0", {}, ranks=[0]), 1)
    receiver = job.open_receiver("near-0", load=model.load_weights, replica=[0], pause_mode="keep")
    job["near-0"].export("generate", generate)
    request = call(job, "trainer-0")
    assert is_at_tool.wait(WAIT_S)
    with pytest.raises(MemoryError) if breaks_off else nullcontext():
        receiver.update()
    with pytest.raises(PeerLostError, match="half written") if breaks_off else nullcontext():
        assert request.result(WAIT_S) == (1, 1)
    assert not model._forward_pre_hooks


@pytest.fixture
def _loop_alone(monkeypatch):
    monkeypatch.setattr(collector.RolloutCollector, "_report", lambda _: None)
    monkeypatch.setattr(ranks, "identify_launched_rank", lambda: SimpleNamespace(world=1))


def expect_refusal(is_refused, state):
    refusal = pytest.raises(MisuseError, match=rf"near-0 has answered .* {state} .* update\(\)")
    return refusal if is_refused else nullcontext()


@pytest.mark.usefixtures("_loop_alone")
@pytest.mark.parametrize("role", ["near", "far"], ids=["direct", "through an agent"])
@pytest.mark.parametrize(
    ("period", "max_staleness", "is_refused"),
    [(1, 0, False), (2, 0, True), (2, 1, False), (3, 1, True), (99, 2, True)],
)
def test_rollouts_hands_out_nothing_older_than_max_staleness(
    job, role, period, max_staleness, is_refused
):
    sender = job.open_sender("trainer-0", {}, ranks=[0])
    publish(job, "trainer-0", sender, 0)
    engine = Engine(job, "near-0", replica=[0])

    async def generate(prompt):
        if prompt % period == 0:
            await engine.receiver.update_async()
        return engine.receiver.version

    async def tokenize(prompt):
        return prompt

    async def play(prompt):
        engines = RoleGroup("near")[:1]
        return await engines.call_any("generate", await engines.call_any("tokenize", prompt))

    engine.worker.export("generate", generate)
    engine.worker.export("tokenize", tokenize)
    job["far-0"].export("generate", play)
    options = {"global_batch_size": 1, "max_staleness": max_staleness, "prefetch": 0}
    batches = rollouts(range(8), RoleGroup(role)[:1], "generate", **options)
    with expect_refusal(is_refused, "version 0"):
        for step, [version] in enumerate(batches):
            assert step - version <= max_staleness
            publish(job, "trainer-0", sender, step + 1)


@pytest.mark.usefixtures("_loop_alone")
@pytest.mark.parametrize(
    ("held", "later", "is_refused"),
    [(None, [0], False), (None, [500], True), (5, [6, 7], False), (5, [6, 7, 8], True)],
)
def test_the_first_batch_of_a_loop_is_not_stale_either(job, held, later, is_refused):
    sender = job.open_sender("trainer-0", {}, ranks=[0])
    engine = Engine(job, "near-0", replica=[0])
    if held is not None:
        publish(job, "trainer-0", sender, held)
        engine.update()
    for version in later:
        publish(job, "trainer-0", sender, version)

    async def generate(prompt):
        return prompt

    engine.worker.export("generate", generate)
    options = {"global_batch_size": 1, "max_staleness": 2}
    with expect_refusal(is_refused, f"version {held}" if held else "no version"):
        assert list(rollouts([1], RoleGroup("near")[:1], "generate", **options)) == [[1]]


def test_a_layer_that_lacks_a_published_parameter_is_refused_unless_the_program_chose_so(job):
    trained = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Linear(2, 2))
    job.open_sender("trainer-0", trained, ranks=[0]).publish(1)
    served = torch.nn.Sequential(torch.nn.Linear(2, 2, bias=False))
    for weights in (served, served.state_dict()):
        receiver = job.open_receiver("near-0", weights, replica=[0])
        with receiver, pytest.raises(MisuseError, match=r"these published tensors: 0\.bias\. "):
            job["near-0"].run(receiver.update)
    receiver = job.open_receiver("near-0", dict(served.state_dict()), replica=[0])
    assert job["near-0"].run(receiver.update) == 1
