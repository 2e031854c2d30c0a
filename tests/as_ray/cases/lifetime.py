"""Who keeps values and actors alive; `kill` and `cancel`."""

import asyncio
import gc
import os
import time

import numpy as np
import pytest
import ray
from kit import MIB, measure_held_mib, wait_for_exit, wait_until
from ray.exceptions import ObjectLostError, RayActorError, TaskCancelledError

INIT = {"object_store_memory": 2048 * MIB}


@ray.remote
class Keeper:
    def keep(self, thing):
        self.thing = thing

    def total(self):
        return int(ray.get(self.thing[0]).sum())

    def make(self, mib):
        return [ray.put(np.ones(mib * MIB, np.uint8))]

    def child(self):
        self.thing = Keeper.remote()
        return self.thing

    def pid(self):
        return os.getpid()

    def stay(self, inside, go):
        inside.open()
        go.wait()


def test_values_that_nobody_refers_to_are_freed():
    """One actor puts a batch, the driver hands it on, and another actor keeps it for one step."""
    maker = Keeper.remote()
    user = Keeper.remote()
    ray.get([maker.pid.remote(), user.pid.remote()])
    before = measure_held_mib()
    for step in range(60):  # 960 MiB
        time.sleep(1.5 if step % 10 == 9 else 0)  # freeing may lag
        user.keep.remote(ray.get(maker.make.remote(16)))
        assert ray.get(user.total.remote()) == 16 * MIB
    wait_until(lambda: measure_held_mib() - before < 400, "the batches are freed")
    kept = ray.get([maker.make.remote(16) for _ in range(40)])
    assert measure_held_mib() - before > 400, (
        f"the measure does not see {len(kept)} values that are kept"
    )


def test_a_value_lives_while_only_a_borrower_refers_to_it():
    keeper = Keeper.remote()
    ray.get(keeper.keep.remote([ray.put(np.ones(MIB, np.uint8))]))
    gc.collect()
    time.sleep(1)
    assert ray.get(keeper.total.remote()) == MIB


def test_a_value_is_lost_with_its_owner():
    maker = Keeper.remote()
    [ref], pid = ray.get([maker.make.remote(1), maker.pid.remote()])
    ray.kill(maker)
    wait_for_exit(pid)
    time.sleep(2)
    with pytest.raises(ObjectLostError):
        ray.get(ref)


def test_an_actor_ends_with_its_last_handle_but_finishes_its_calls(gate):
    keeper = Keeper.remote()
    inside = gate("inside")
    go = gate("go")
    keeper.stay.remote(inside, go)
    last = keeper.pid.remote()
    del keeper
    inside.wait()
    go.open()
    wait_for_exit(ray.get(last))


def test_an_actor_ends_with_the_actor_that_made_it():
    parent = Keeper.remote()
    child = ray.get(parent.child.remote())
    pid = ray.get(child.pid.remote())
    ray.kill(parent)
    wait_for_exit(pid)
    with pytest.raises(RayActorError):
        ray.get(child.pid.remote())


def test_kill_fails_running_queued_and_later_calls(gate):
    keeper = Keeper.remote()
    inside = gate("inside")
    pid = ray.get(keeper.pid.remote())
    running = keeper.stay.remote(inside, gate("never"))
    queued = keeper.pid.remote()
    inside.wait()
    ray.kill(keeper)
    wait_for_exit(pid)
    for ref in (running, queued, keeper.pid.remote()):
        with pytest.raises(RayActorError):
            ray.get(ref)
    ray.kill(keeper)


def test_cancel_reaches_a_running_async_method(gate):
    @ray.remote
    class Engine:
        async def generate(self, inside, cancelled):
            inside.open()
            try:
                await asyncio.Event().wait()
            except asyncio.CancelledError:
                cancelled.open()
                raise

        async def ping(self):
            return "alive"

    engine = Engine.remote()
    inside = gate("inside")
    cancelled = gate("cancelled")
    ref = engine.generate.remote(inside, cancelled)
    inside.wait()
    ray.cancel(ref)
    cancelled.wait()
    with pytest.raises(TaskCancelledError):
        ray.get(ref)
    assert ray.get(engine.ping.remote()) == "alive"


def test_an_actor_lives_while_only_another_actor_has_its_handle():
    holder = Keeper.remote()
    held = Keeper.remote()
    pid = ray.get(held.pid.remote())
    ray.get(holder.keep.remote(held))
    del held
    gc.collect()
    time.sleep(0.3)  # An actor that is wrongly released has time to end.
    assert ray.get(holder.__ray_call__.remote(lambda self: ray.get(self.thing.pid.remote()))) == pid
    holder.keep.remote(None)
    wait_for_exit(pid)


def test_a_handle_from_get_actor_does_not_keep_its_actor():
    keeper = Keeper.options(name="unkept").remote()
    found = ray.get_actor("unkept")
    pid = ray.get(found.pid.remote())
    del keeper
    wait_for_exit(pid)
    with pytest.raises(RayActorError):
        ray.get(found.pid.remote())


def test_calls_that_have_arrived_run_though_their_caller_has_died(gate):
    inside = gate("inside")
    go = gate("go")
    queued = gate("queued")
    resumed = gate("resumed")

    @ray.remote
    class Saver:
        async def save(self):
            inside.open()
            await go.wait_async()
            resumed.open()

    def call_and_forget(_, keeper, saver):
        keeper.stay.remote(inside, go)
        keeper.stay.remote(queued, go)
        saver.save.remote()
        ray.get(saver.__ray_ready__.remote())
        time.sleep(0.3)  # The keeper is busy, and cannot confirm that the calls have arrived.
        return os.getpid()

    keeper = Keeper.remote()
    saver = Saver.remote()
    caller = Keeper.remote()
    ray.get(caller.__ray_call__.remote(lambda _: ray.get(keeper.pid.remote())))
    pid = ray.get(caller.__ray_call__.remote(call_and_forget, keeper, saver))
    ray.kill(caller)
    wait_for_exit(pid)
    time.sleep(0.3)  # The news of its death has time to spread.
    go.open()
    queued.wait()
    resumed.wait()


def test_the_shutdown_hook_runs_after_the_last_handle_is_gone(gate):
    flushed = gate("flushed")

    @ray.remote
    class Writer:
        def __ray_shutdown__(self):
            flushed.open()

    ray.get(Writer.remote().__ray_ready__.remote())
    flushed.wait()
