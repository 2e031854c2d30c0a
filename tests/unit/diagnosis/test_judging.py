"""Verdicts on made-up looks: one case at a time, and random jobs with a planted culprit."""

from __future__ import annotations

import random
from dataclasses import replace
from typing import Any, get_args

import pytest

from runtime.base.wait_records import QueueLevel, ServedCall, WaitKind
from runtime.diagnosis.judging import judge
from runtime.diagnosis.looks import ChildLook, JobLook
from runtime.diagnosis.screens import format_verdict, format_why
from runtime.diagnosis.verdicts import Verdict
from runtime.diagnosis.worker_state import StackFrame, ThreadStack
from tests.support.simulated_looks import (
    BLOCKED,
    IN_ALL_REDUCE,
    IN_BACKWARD,
    IN_EVENT_LOOP,
    IN_RUNTIME,
    SimulatedWorker,
    in_library,
    in_user_code,
    make_role,
    make_trainers,
    make_waiting_trainers,
    take_looks,
)


def judge_trainers(workers: list[SimulatedWorker], **absent: Any) -> Verdict:
    return judge(take_looks(workers, **absent), ["trainer"])


def outline(verdict: Verdict) -> tuple[str, dict[str, int | None]]:
    """Return the kind of a verdict, and the line of each culprit."""
    return verdict.verdict, {culprit.worker: culprit.line for culprit in verdict.culprits}


def connect_by_queue(consumers: list[SimulatedWorker], producers: list[SimulatedWorker]) -> None:
    """Let the consumers wait for an empty queue, which the first of them owns."""
    owner = consumers[0]
    producer_names = tuple(producer.name for producer in producers)
    owner.queues.append(QueueLevel("samples", owner.name, 0, 64, producer_names))
    for consumer in consumers:
        consumer.wait("queue get", [owner.name], queue="samples")


# Collectives


def test_the_rank_that_has_not_entered_is_named_with_its_line() -> None:
    verdict = judge_trainers(make_waiting_trainers(4, late=2))
    (culprit,) = verdict.culprits
    assert (verdict.verdict, verdict.is_guess, verdict.seconds) == ("hang", False, 62)
    assert (culprit.worker, culprit.host, culprit.pid) == ("trainer-2", "h0", 1002)
    assert (culprit.file, culprit.line, culprit.function) == ("/data/train.py", 88, "load_batch")
    assert (culprit.state, culprit.detail) == ("asleep", "no CPU, same line in 3 samples")
    assert [(wait.worker, wait.what, wait.on) for wait in verdict.waits] == [
        (f"trainer-{rank}", "all_reduce #10", ["trainer-2"]) for rank in (0, 1, 3)
    ]


def test_no_majority_is_needed() -> None:
    trainers = [trainer.run("load_batch", 88) for trainer in make_trainers(3)]
    trainers[0].enter()
    assert outline(judge_trainers(trainers)) == ("hang", {"trainer-1": 88, "trainer-2": 88})


def test_a_rank_that_is_stopped_inside_the_collective_is_named() -> None:
    trainers = [trainer.enter() for trainer in make_trainers(3)]
    first_look = take_looks(trainers)[0]
    trainers[1].stop()
    verdict = judge([first_look, *take_looks(trainers)[1:]], ["trainer"])
    assert outline(verdict) == ("hang", {"trainer-1": 44})
    assert verdict.culprits[0].state == "stopped"


def test_a_rank_that_holds_the_gil_inside_the_collective_yields_to_a_late_one() -> None:
    trainers = make_waiting_trainers(4, late=2)
    trainers[0].hold_gil()
    assert outline(judge_trainers(trainers)) == ("hang", {"trainer-2": 88})


@pytest.mark.parametrize(
    ("absent", "state"),
    [
        ({"exited": ["trainer-2"]}, "has exited"),
        ({"silent_hosts": {"h7": ["trainer-2"]}}, "its host does not answer"),
    ],
)
def test_an_absent_rank_is_named(absent: dict[str, Any], state: str) -> None:
    verdict = judge_trainers(make_waiting_trainers(3, late=2)[:2], **absent)
    assert [(c.worker, c.state, c.pid) for c in verdict.culprits] == [("trainer-2", state, None)]


@pytest.mark.parametrize("world", ["critic", "trainer"])
def test_the_groups_of_two_roles_are_kept_apart_even_if_they_share_a_store(world: str) -> None:
    critics = [critic.run("idle", 5) for critic in make_trainers(4, "value")]
    for critic in critics:
        critic.groups["0"] = replace(critic.groups["0"], world=world)
    verdict = judge_trainers(critics + make_waiting_trainers(4, late=1))
    assert outline(verdict) == ("hang", {"trainer-1": 88})


def test_a_stopped_rank_is_found_in_a_world_of_two_roles() -> None:
    trainers = make_role("trainer", 2)
    rollouts = make_role("rollout", 2)
    for rank, worker in enumerate(trainers + rollouts):
        worker.join((0, 1, 2, 3)).enter("broadcast")
        worker.groups["0"] = replace(worker.groups["0"], own_rank=rank, world="shared")
    rollouts[1].stop()
    assert outline(judge_trainers(trainers + rollouts)) == ("hang", {"rollout-1": None})


def test_a_stopped_worker_is_guessed_to_be_the_rank_that_nobody_claims() -> None:
    trainer = make_trainers(2)[0].enter("broadcast")
    verdict = judge_trainers([trainer, make_role("rollout", 1)[0].stop()])
    assert (outline(verdict), verdict.is_guess) == (("hang", {"rollout-0": None}), True)


def test_a_rank_outside_of_the_job_is_not_given_a_name() -> None:
    verdict = judge_trainers([trainer.enter() for trainer in make_trainers(3)[:2]])
    assert outline(verdict) == ("hang", {})
    assert verdict.notes == ["it is not known which process is rank 2 of the default group"]


def test_nobody_is_named_if_all_are_in_the_same_collective() -> None:
    trainers = [trainer.enter() for trainer in make_trainers(4)]
    for trainer in trainers:
        trainer.activity["cpu_percent"] = 100.0
    verdict = judge_trainers(trainers)
    assert outline(verdict) == ("hang", {})
    assert "network or a GPU" in verdict.notes[0]


def test_a_rank_that_is_still_in_a_collective_that_the_others_have_left_is_named() -> None:
    trainers = [trainer.join((0, 1, 2), done=10).enter() for trainer in make_role("trainer", 3)]
    trainers[1].join((0, 1, 2), done=9).enter(line=40)
    assert outline(judge_trainers(trainers)) == ("hang", {"trainer-1": 40})


FLOATS = {"input_sizes": ((2, 3),), "input_types": ("Float",)}


@pytest.mark.parametrize(
    ("operation", "odd_one", "is_mismatch"),
    [
        ("all_reduce", {"operation": "barrier"}, True),
        ("all_reduce", {"input_sizes": ((5,),)}, True),
        ("broadcast", {"input_types": ("Half",)}, True),
        ("all_reduce", {"input_sizes": ((6,),)}, False),
        ("all_to_all", {"input_sizes": ((5,),)}, False),
        ("scatter", {"input_sizes": (), "input_types": ()}, False),
    ],
)
def test_a_mismatch_names_the_smaller_side(
    operation: str, odd_one: dict[str, Any], is_mismatch: bool
) -> None:
    trainers = make_trainers(3)
    usual: dict[str, Any] = {"operation": operation, **FLOATS}
    trainers[0].enter(**usual)
    trainers[1].enter(**usual)
    trainers[2].enter(line=71, **(usual | odd_one))
    verdict = judge_trainers(trainers)
    if is_mismatch:
        assert outline(verdict) == ("mismatch", {"trainer-2": 71})
        assert verdict.waits[0].worker == "trainer-2"
    else:
        assert outline(verdict) == ("hang", {})


def test_a_tied_mismatch_names_both_sides() -> None:
    first, second = make_trainers(2)
    verdict = judge_trainers([first.enter("barrier", line=71), second.enter()])
    assert outline(verdict) == ("mismatch", {"trainer-0": 71, "trainer-1": 44})


def test_ranks_in_different_groups_are_a_deadlock_with_the_odd_one_first() -> None:
    trainers = [trainer.join((0, 1, 2, 3), "1") for trainer in make_trainers(4)]
    for trainer in trainers:
        trainer.enter(group="1" if trainer.rank == 2 else "0")
    verdict = judge_trainers(trainers)
    assert verdict.verdict == "deadlock"
    assert [culprit.worker[-1] for culprit in verdict.culprits] == ["2", "0", "1", "3"]


IN_TRAINER = in_library("transformers/trainer.py", "train")


def test_each_side_of_a_mismatch_shows_what_the_framework_does() -> None:
    first, second = make_trainers(2)
    gather = in_library("accelerate/operations.py", "_gather_one")
    gather += in_library("accelerate/operations.py", "gather")
    gather += in_library("accelerate/decorators.py", "wrapper")
    evaluate = in_library("transformers/trainer.py", "evaluation_loop")
    first.enter("all_gather").run("main", 21, IN_ALL_REDUCE + gather + evaluate + IN_TRAINER)
    second.enter().run("main", 21, IN_BACKWARD + IN_TRAINER)
    screen = format_verdict(judge_trainers([first, second]), "sft")
    assert "inside trainer.py:100 in evaluation_loop → operations.py:100 in _gather_one\n" in screen
    assert "inside trainer.py:100 in train\n" in screen


def test_a_mismatch_shows_where_in_the_framework_the_stacks_part() -> None:
    def in_trainer(*functions: str) -> Any:
        frames = [in_library("transformers/trainer.py", function) for function in functions]
        return IN_ALL_REDUCE + sum(frames, ()) + IN_TRAINER

    first, second = make_trainers(2)
    first.enter().run("main", 21, in_trainer("compute_loss", "step", "run_epoch"))
    second.enter("all_gather").run("main", 21, in_trainer("store_flos", "finalize"))
    assert judge_trainers([first, second]).notes == [
        "the stacks diverge where trainer-0 has entered trainer.py:100 in run_epoch → "
        "trainer.py:100 in step, and trainer-1 trainer.py:100 in finalize → "
        "trainer.py:100 in store_flos"
    ]


def test_culprits_at_one_line_are_told_apart_by_the_framework() -> None:
    trainers = make_trainers(3)
    trainers[0].enter()
    trainers[1].run("main", 21, in_library("filelock/_api.py", "acquire") + IN_TRAINER)
    trainers[2].run("main", 21, IN_TRAINER)
    screen = format_verdict(judge_trainers(trainers), "sft")
    assert "inside trainer.py:100 in train → _api.py:100 in acquire\n" in screen
    assert "inside trainer.py:100 in train\n" in screen


def test_the_ranks_have_parted_where_one_took_the_place_of_a_common_collective() -> None:
    trainers = make_trainers(3)
    trainers[0].enter("barrier")
    # At first the ranks meet in two branches of an `if`, which is no mistake.
    odd = {"send_config": [1], "backward": [2, 3, 5, 6, 7, 8, 9], "save": [4]}
    usual = {"get_config": [1], "backward": [2, 3, 4, 5, 6, 7, 8, 9]}
    for trainer, numbers in zip(trainers, [odd, usual, usual], strict=True):
        if trainer.rank:
            trainer.enter()
        trainer.groups["0"] = replace(trainer.groups["0"], numbers_by_call_path=numbers)
    assert judge_trainers(trainers).notes == [
        "the ranks diverged at #4, which trainer-0 entered from save",
        "the ranks diverged at #4, which trainer-[1-2] entered from backward",
    ]


# Calls, queues and locks


def test_the_line_is_that_of_the_thread_that_serves_the_call() -> None:
    (trainer,) = make_role("trainer", 1)
    reward, other = make_role("reward", 2)
    trainer.wait("call", [reward.name])
    reward.wait("call", [other.name])
    reward.serve("ping", "somebody-0", in_user_code("ping", 7), thread=3)
    reward.serve("score", trainer.name, in_user_code("score", 52))
    assert outline(judge_trainers([trainer, reward, other])) == ("hang", {"reward-0": 52})


def test_a_stuck_handler_is_not_hidden_by_the_other_calls_of_its_server() -> None:
    (trainer,) = make_role("trainer", 1)
    (reward,) = make_role("reward", 1)
    trainer.wait("call", [reward.name])
    reward.serve("score", trainer.name, in_user_code("score", 52), thread=0)
    reward.activity = {"idle_s": 0.1, "output_age_s": 0.1, "cpu_percent": 90.0}
    assert outline(judge_trainers([trainer, reward])) == ("hang", {"reward-0": 52})


def test_the_code_that_blocks_an_event_loop_is_blamed_for_its_tasks() -> None:
    (trainer,) = make_role("trainer", 1)
    (reward,) = make_role("reward", 1)
    trainer.wait("call", [reward.name])
    reward.serve("score", trainer.name, in_user_code("score", 52), thread=0)
    reward.frames = in_user_code("reload", 60) + in_library("asyncio/events.py", "_run")
    assert outline(judge_trainers([trainer, reward])) == ("hang", {"reward-0": 60})


def test_an_async_handler_of_this_package_leads_to_the_thread_that_does_the_work() -> None:
    (trainer,) = make_role("trainer", 1)
    (service,) = make_role("service", 1)
    trainer.wait("call", [service.name])
    service.serve("serve", trainer.name, in_library("runtime/dataflow/remote.py", "serve"), 0)
    service.other_stacks.append(ThreadStack("pool", in_user_code("process", 8), thread=4))
    assert outline(judge_trainers([trainer, service])) == ("hang", {"service-0": 8})


def test_a_call_that_waits_for_its_turn_leads_to_the_running_one() -> None:
    (trainer,) = make_role("trainer", 1)
    (reward,) = make_role("reward", 1)
    trainer.wait("call", [reward.name])
    reward.serve("reload", "gone-0", in_user_code("reload", 60))
    reward.served_calls.append(ServedCall("score", trainer.name, 60, has_begun=False))
    assert outline(judge_trainers([trainer, reward])) == ("hang", {"reward-0": 60})


def test_a_call_from_the_attached_program_names_the_worker_that_has_not_answered() -> None:
    workers = make_role("trainer", 3)
    workers[1].serve("step", "program", in_user_code("step", 12))
    verdict = judge_trainers(workers)
    assert outline(verdict) == ("hang", {"trainer-1": 12})
    assert [(wait.worker, wait.on) for wait in verdict.waits] == [("program", ["trainer-1"])]


def test_a_background_wait_does_not_excuse_a_stuck_main_thread() -> None:
    trainers = make_waiting_trainers(2, late=1)
    (driver,) = make_role("driver", 1)
    trainers[1].queues.append(QueueLevel("orders", "trainer-1", 0, None, (driver.name,)))
    trainers[1].wait("queue get", ["trainer-1"], queue="orders", thread=5)
    assert outline(judge_trainers([*trainers, driver])) == ("hang", {"trainer-1": 88})


def test_a_polled_call_is_followed_unless_the_caller_works_or_it_leads_back() -> None:
    trainers = make_waiting_trainers(2, late=1)
    (reward,) = make_role("reward", 1)
    trainers[1].wait("call", [reward.name], thread=0)
    reward.serve("score", "trainer-1", in_user_code("score", 52))
    assert outline(judge_trainers([*trainers, reward])) == ("hang", {"reward-0": 52})
    trainers[1].activity["cpu_percent"] = 100.0
    assert outline(judge_trainers([*trainers, reward])) == ("busy", {"trainer-1": 88})
    trainers[1].activity.clear()
    reward.wait("lock", ["trainer-1"], thread=2)
    assert outline(judge_trainers([*trainers, reward])) == ("hang", {"trainer-1": 88})


def test_the_waits_of_several_tasks_get_no_line_since_it_may_be_anothers() -> None:
    trainer, gate = make_role("trainer", 1)[0], make_role("gate", 1)[0].run("serve", 7)
    trainer.other_stacks.append(ThreadStack("a", in_user_code("score", 32), is_task=True))
    trainer.wait("call", [gate.name], "gate.acquire()", thread=0)
    assert [wait.frame.line for wait in judge_trainers([trainer, gate]).waits] == [32]
    trainer.other_stacks.append(ThreadStack("b", in_user_code("score", 36), is_task=True))
    trainer.wait("call", [gate.name], "gate.release()", thread=0)
    assert [wait.frame for wait in judge_trainers([trainer, gate]).waits] == [None, None]


def test_a_queue_needs_only_one_producer() -> None:
    trainers = make_role("trainer", 1)
    rollouts = make_role("rollout", 2)
    connect_by_queue(trainers, rollouts)
    rollouts[0].wait("call", ["trainer-0"])
    rollouts[1].run("generate", 20)
    assert outline(judge_trainers(trainers + rollouts)) == ("hang", {"rollout-1": 20})
    rollouts[1].activity["cpu_percent"] = 100.0
    assert outline(judge_trainers(trainers + rollouts)) == ("busy", {"rollout-1": 20})
    sleeping_producer = SimulatedWorker("rollout", 0).run("generate", 21)
    verdict = judge_trainers([*trainers, sleeping_producer, rollouts[1]])
    assert outline(verdict) == ("busy", {"rollout-1": 20})
    rollouts[1].wait("call", ["trainer-0"])
    verdict = judge_trainers(trainers + rollouts)
    assert outline(verdict) == ("deadlock", {"trainer-0": 30, "rollout-0": 30, "rollout-1": 30})


@pytest.mark.parametrize(
    ("waiting", "is_deadlock"),
    [(("trainer-0", "rollout-0"), True), (("trainer-0",), False), (("rollout-0",), False)],
)
def test_a_put_or_get_whose_items_are_on_their_way_is_no_deadlock(
    waiting: tuple[str, ...], is_deadlock: bool
) -> None:
    (trainer,) = make_role("trainer", 1)
    (rollout,) = make_role("rollout", 1)
    users = ((rollout.name,), (trainer.name,))
    trainer.queues.append(QueueLevel("samples", trainer.name, 0, 64, *users, waiting=waiting))
    trainer.wait("queue get", [trainer.name], queue="samples")
    rollout.wait("queue put", [trainer.name], queue="samples")
    verdict = judge_trainers([trainer, rollout])
    assert (verdict.verdict == "deadlock") == is_deadlock


def test_producers_that_have_exited_are_named_only_if_none_is_left() -> None:
    trainers = make_role("trainer", 1)
    rollouts = make_role("rollout", 2)
    connect_by_queue(trainers, rollouts)
    verdict = judge_trainers([*trainers, rollouts[1].run("generate", 20)], exited=["rollout-0"])
    assert outline(verdict) == ("hang", {"rollout-1": 20})
    verdict = judge_trainers(trainers, exited=["rollout-0", "rollout-1"])
    assert outline(verdict) == ("hang", {"rollout-0": None, "rollout-1": None})


def test_an_idle_server_that_once_used_a_queue_does_not_hide_a_deadlock() -> None:
    trainers = make_role("trainer", 1)
    rollout, server = make_role("rollout", 2)
    connect_by_queue(trainers, [rollout, server])
    rollout.wait("lock", ["trainer-0"])
    verdict = judge_trainers([*trainers, rollout, server])
    assert outline(verdict) == ("deadlock", {"trainer-0": 30, "rollout-0": 30})


@pytest.mark.parametrize("size", [1, 2])
def test_nobody_is_blamed_for_producers_that_never_came(size: int) -> None:
    trainers = make_role("trainer", size)
    connect_by_queue(trainers, [])
    verdict = judge_trainers(trainers)
    assert outline(verdict) == ("hang", {})
    assert verdict.notes == ["it is not known who should end the wait for a queue get"]


def test_a_producer_that_a_new_owner_has_not_seen_is_waited_for() -> None:
    owner, other_rank = make_role("trainer", 2)
    rollout = make_role("rollout", 1)[0].run("call_tool", 20)
    owner.queues.append(QueueLevel("samples", owner.name, 0, 64, consumers=(owner.name,)))
    owner.wait("queue get", [owner.name], queue="samples")
    other_rank.run("log", 9)
    rollout.state["filled_queues"] = ("samples",)
    assert outline(judge_trainers([owner, other_rank, rollout])) == ("hang", {"rollout-0": 20})
    rollout.wait("weights", [owner.name])
    assert judge_trainers([owner, other_rank, rollout]).verdict == "deadlock"


def make_uncalled_rank(last_caller: str) -> list[SimulatedWorker]:
    """Return two actors of which the first is in a collective, and the second has no call."""
    first, second = make_trainers(2)
    first.enter()
    last_call = ServedCall("train", last_caller, 70.0) if last_caller else None
    first.state = {"only_serves": True}
    second.state = {"only_serves": True, "last_call": last_call}
    return [first, second]


@pytest.mark.parametrize("last_caller", ["driver-0", ""])
def test_the_wait_for_an_uncalled_worker_leads_to_whoever_should_call_it(last_caller: str) -> None:
    trainers = make_uncalled_rank(last_caller)
    driver = make_role("driver", 1)[0].run("prepare", 15)
    assert outline(judge_trainers([*trainers, driver])) == ("hang", {"driver-0": 15})
    driver.activity["cpu_percent"] = 100.0
    assert outline(judge_trainers([*trainers, driver])) == ("busy", {"driver-0": 15})


@pytest.mark.parametrize("last_caller", ["driver-0", ""])
def test_a_circle_through_an_uncalled_worker_is_shown_and_blames_nobody(last_caller: str) -> None:
    trainers = make_uncalled_rank(last_caller)
    driver = make_role("driver", 1)[0].wait("call", ["trainer-0"])
    verdict = judge_trainers([*trainers, driver])
    assert outline(verdict) == ("hang", {})
    assert [(wait.worker, wait.on) for wait in verdict.waits] == [
        ("trainer-0", ["trainer-1"]),
        ("trainer-1", ["driver-0"]),
        ("driver-0", ["trainer-0"]),
    ]
    assert "circle" in verdict.notes[0]


def test_an_uncalled_worker_is_not_blamed_for_a_caller_outside_of_the_job() -> None:
    verdict = judge_trainers(make_uncalled_rank("program"))
    assert outline(verdict) == ("hang", {})
    assert "trainer-1 waits for a call after train()" in format_verdict(verdict, "")


def test_the_dead_task_of_a_worker_is_named_although_another_task_is_shown() -> None:
    trainer, rollout = make_role("trainer", 1)[0], make_role("rollout", 1)[0]
    connect_by_queue([trainer], [rollout])
    rollout.other_stacks.append(ThreadStack("run", in_user_code("run", 52), is_task=True))
    looks = take_looks([trainer, rollout])
    for look in looks:
        main_stack, task = look.workers[1].state.stacks
        stacks = (replace(main_stack, error="has lost its task"), task)
        look.workers[1].state = replace(look.workers[1].state, stacks=stacks)
    assert judge(looks, ["trainer"]).notes == ["rollout-0 has lost its task"]


def test_a_worker_whose_last_call_has_failed_is_the_cause_and_not_its_caller() -> None:
    trainers = make_uncalled_rank("driver-0")
    trainers[1].other_stacks.append(ThreadStack("other", (), error="has failed in its last call"))
    driver = make_role("driver", 1)[0].wait("call", ["trainer-0"])
    assert outline(judge_trainers([*trainers, driver])) == ("hang", {"trainer-1": None})


def test_a_circle_is_no_deadlock_if_the_awaited_thread_is_guessed() -> None:
    trainers = make_waiting_trainers(2, late=1)
    trainers[1].run("main", 41, BLOCKED + in_library("queue.py", "get"))
    trainers[1].wait("lock", ["trainer-0"], thread=2)
    trainers[1].other_stacks.append(ThreadStack("a", IN_RUNTIME + in_user_code("load", 9), 2))
    assert judge_trainers(trainers).verdict == "deadlock"
    resting = StackFrame("/data/train.py", 5, "produce", "time.sleep(80)", is_user=True)
    trainers[1].other_stacks.append(ThreadStack("b", (resting,), 3))
    assert outline(judge_trainers(trainers)) == ("hang", {})


def test_a_queue_whose_owner_does_not_answer_leads_to_the_owner() -> None:
    trainers = make_role("trainer", 2)
    rollouts = make_role("rollout", 1)
    connect_by_queue(trainers, rollouts)
    trainers[0].stop()
    assert outline(judge_trainers(trainers + rollouts)) == ("hang", {"trainer-0": None})


def test_a_busy_worker_does_not_hide_a_deadlock() -> None:
    trainers = make_waiting_trainers(3, late=2)
    trainers[2].activity["cpu_percent"] = 100.0
    trainers[1].join((0, 1, 2)).wait("lock", ["trainer-0"])
    assert outline(judge_trainers(trainers)) == ("deadlock", {"trainer-0": 44, "trainer-1": 30})


def test_a_wait_counts_only_if_every_look_shows_it() -> None:
    trainers = make_waiting_trainers(2, late=1)
    (reward,) = make_role("reward", 1)
    first_look = take_looks([*trainers, reward])[0]
    trainers[1].wait("call", [reward.name])
    verdict = judge([first_look, *take_looks([*trainers, reward])[1:]], ["trainer"])
    assert [culprit.worker for culprit in verdict.culprits] == ["trainer-1"]


# Threads, tasks and children


def test_a_stuck_child_gives_its_own_line() -> None:
    trainers = make_waiting_trainers(2, late=1)
    in_loader = in_library("torch/utils/data/dataloader.py", "_try_get_data")
    trainers[1].run("main", 41, in_library("selectors.py", "select") + in_loader)
    inherited = in_library("multiprocessing/process.py", "run") + in_user_code("main", 41)
    for pid, frames in enumerate([BLOCKED, in_user_code("__getitem__", 9)]):
        stack = ThreadStack("MainThread", frames + inherited, is_main=True)
        trainers[1].children.append(ChildLook(pid, "pt_data_worker", "asleep", stacks=(stack,)))
    (culprit,) = judge_trainers(trainers).culprits
    assert [frame.line for frame in culprit.frames] == [9, 41, 1]
    assert "child pt_data_worker (pid 1, asleep)" in culprit.detail


def test_a_child_leads_to_its_stuck_thread_or_else_to_its_server() -> None:
    in_queue = in_library("selectors.py", "select") + in_library("multiprocessing/queues.py", "get")
    trainer = make_role("trainer", 1)[0].run("main", 41, in_queue)
    trainer.connections = (("10.0.0.1", 80),)
    engine = make_role("engine", 1)[0].run("compile", 70)
    engine.activity = {"idle_s": None, "server_address": ("10.0.0.1", 80), "unanswered_s": 50.0}
    loop = ThreadStack("MainThread", IN_EVENT_LOOP + in_library("trl/rollout.py", "run"), 1, True)
    trainer.children = [ChildLook(5, "python", "asleep", stacks=(loop,))]
    assert outline(judge_trainers([trainer, engine])) == ("hang", {"engine-0": 70})
    engine.activity["unanswered_s"] = 0.0
    assert outline(judge_trainers([trainer, engine])) == ("busy", {"engine-0": 70})
    reward = ThreadStack("asyncio_0", in_user_code("reward", 9), 2)
    trainer.children = [ChildLook(5, "python", "asleep", stacks=(loop, reward))]
    assert outline(judge_trainers([trainer, engine])) == ("hang", {"trainer-0": 9})


def test_the_line_of_a_child_is_shown_although_its_parent_only_polls() -> None:
    trainer = make_role("trainer", 1)[0].run("main", 41)
    stack = ThreadStack("MainThread", in_user_code("reward", 9), is_main=True)
    trainer.children.append(ChildLook(5, "python", "asleep", stacks=(stack,)))
    (culprit,) = judge_trainers([trainer]).culprits
    assert [frame.line for frame in culprit.other_frames] == [9]


@pytest.mark.parametrize(
    ("inside", "is_task", "line"),
    [
        (BLOCKED + in_library("concurrent/futures/_base.py", "result"), False, 9),
        (IN_EVENT_LOOP, True, 9),
        (BLOCKED, False, 41),
    ],
)
def test_a_main_thread_that_waits_for_a_thread_or_task_gives_that_line(
    inside: Any, is_task: bool, line: int
) -> None:
    trainers = make_waiting_trainers(2, late=1)
    trainers[1].run("main", 41, inside)
    trainers[1].other_stacks.append(ThreadStack("other", in_user_code("f", 9), is_task=is_task))
    assert outline(judge_trainers(trainers)) == ("hang", {"trainer-1": line})


# Busy or stuck


@pytest.mark.parametrize(
    ("activity", "kind"),
    [
        ({"cpu_percent": 95.0}, "busy"),
        ({"output_age_s": 2.0}, "busy"),
        ({"output_age_s": 61.0}, "hang"),
        ({"idle_s": 0.3}, "busy"),
        ({"phase": "evaluation", "phase_s": 60.0, "phase_timeout_s": 90.0}, "busy"),
        ({"phase": "evaluation", "phase_s": 60.0, "phase_timeout_s": 30.0}, "hang"),
    ],
)
def test_signs_of_work(activity: dict[str, Any], kind: str) -> None:
    trainers = make_waiting_trainers(3, late=0)
    trainers[0].activity = activity
    assert outline(judge_trainers(trainers)) == (kind, {"trainer-0": 88})


@pytest.mark.parametrize(("has_started_cuda", "kind"), [(False, "busy"), (True, "hang")])
def test_spinning_at_one_line_is_no_work_with_cuda(has_started_cuda: bool, kind: str) -> None:
    trainers = make_waiting_trainers(2, late=0)
    trainers[0].activity["cpu_percent"] = 100.0
    trainers[0].has_started_cuda = has_started_cuda
    assert outline(judge_trainers(trainers)) == (kind, {"trainer-0": 88})


def test_calls_that_another_thread_serves_are_no_work_of_a_stuck_script() -> None:
    trainers = make_waiting_trainers(2, late=0)
    looks = []
    for index in range(3):
        trainers[0].activity = {"idle_s": 0.3, "calls_served": index}
        looks.append(JobLook([trainer.look(index) for trainer in trainers]))
    assert outline(judge(looks, ["trainer"])) == ("hang", {"trainer-0": 88})


def test_a_host_that_misses_only_the_last_look_is_not_silent() -> None:
    trainers = make_waiting_trainers(2, late=0)
    missed_look = JobLook([], silent_hosts={"h0": ["trainer-0", "trainer-1"]})
    verdict = judge([*take_looks(trainers, count=2), missed_look], ["trainer"])
    assert outline(verdict) == ("hang", {"trainer-0": 88})


def test_computing_with_the_gil_held_is_a_hang() -> None:
    trainers = make_waiting_trainers(3, late=0)
    trainers[0].hold_gil()
    verdict = judge_trainers(trainers)
    assert outline(verdict) == ("hang", {"trainer-0": 88})
    assert verdict.culprits[0].state == "holds the GIL"


@pytest.mark.parametrize(
    ("insides", "summary"),
    [
        ([(), in_library("pathlib.py", "exists"), ()], "no progress for 1 min 2 s"),
        (
            [in_user_code("load", 3), in_user_code("score", 6), ()],
            "trainer-0 has been in evaluate() for 1 min 2 s, now at train.py:72; "
            "that holds up trainer-[1-2]",
        ),
    ],
)
def test_polling_is_no_work_but_moving_on_is(insides: list[Any], summary: str) -> None:
    trainers = make_waiting_trainers(3, late=0)
    looks = []
    for index, inside in enumerate(insides):
        trainers[0].run("evaluate", 70 + index, inside)
        looks.append(JobLook([trainer.look(index) for trainer in trainers]))
    assert judge(looks, ["trainer"]).summary == summary


@pytest.mark.parametrize(
    ("activity", "duration"),
    [({"age_s": 20.0, "idle_s": None}, "20 s"), ({"idle_s": 30.0}, "30 s")],
)
def test_a_busy_worker_is_reported_with_its_own_time(activity: Any, duration: str) -> None:
    (trainer,) = make_role("trainer", 1)
    (engine,) = make_role("engine", 1)
    trainer.wait("call", [engine.name])
    engine.run("load", 7).activity = {"cpu_percent": 100.0, **activity}
    summary = judge_trainers([trainer, engine]).summary
    assert summary.startswith(f"engine-0 has been in load() for {duration}, ")


def test_a_busy_handler_is_reported_with_the_time_of_its_call() -> None:
    (trainer,) = make_role("trainer", 1)
    (engine,) = make_role("engine", 1)
    trainer.wait("call", [engine.name], seconds=10.0)
    engine.serve("load", trainer.name, in_user_code("load", 7))
    engine.served_calls = [replace(engine.served_calls[0], seconds=10.0)]
    engine.activity = {"cpu_percent": 100.0}
    summary = judge_trainers([trainer, engine]).summary
    assert summary.startswith("engine-0 has been in load() for 10 s, ")


# Without recorded waits


@pytest.mark.parametrize("inside", [IN_ALL_REDUCE, IN_BACKWARD])
def test_without_a_recorder_the_rank_outside_of_torch_is_guessed(inside: Any) -> None:
    trainers = make_waiting_trainers(2, late=1)
    trainers[0].run("main", 44, inside).activity["cpu_percent"] = 100.0
    for trainer in trainers:
        trainer.recorder_problem = "torch has no flight recorder"
    verdict = judge_trainers(trainers)
    assert (outline(verdict), verdict.is_guess) == (("hang", {"trainer-1": 88}), True)
    assert "guess" in verdict.notes[0]
    assert "torch has no flight recorder" in verdict.notes[1]


@pytest.mark.parametrize("inside", [(), IN_ALL_REDUCE])
def test_the_smallest_group_of_equal_stacks_is_guessed(inside: Any) -> None:
    trainers = [trainer.run("main", 44, inside) for trainer in make_role("trainer", 4)]
    trainers[3].run("save", 71, inside)
    verdict = judge_trainers(trainers)
    assert (outline(verdict), verdict.is_guess) == (("hang", {"trainer-3": 71}), True)


def test_a_rank_in_an_unrecorded_receive_is_no_culprit_beside_a_stuck_one() -> None:
    trainers = make_waiting_trainers(4, late=0)
    receiving = in_library("torch/distributed/distributed_c10d.py", "recv")
    trainers[1].join((0, 1, 2, 3)).run("main", 35, receiving)
    verdict = judge_trainers(trainers)
    assert (outline(verdict), verdict.is_guess) == (("hang", {"trainer-0": 88}), False)


@pytest.mark.parametrize(
    ("functions", "kind"),
    [(["recv", "recv"], "mismatch"), (["send", "send"], "mismatch"), (["send", "recv"], "hang")],
)
def test_transfers_are_a_mismatch_only_if_no_two_can_meet(functions: list[str], kind: str) -> None:
    trainers = make_trainers(2)
    for trainer, function in zip(trainers, functions, strict=True):
        trainer.run("main", 35, in_library("torch/distributed/distributed_c10d.py", function))
    assert judge_trainers(trainers).verdict == kind


def test_a_line_that_only_reads_like_a_transfer_proves_no_deadlock() -> None:
    trainers = make_waiting_trainers(2, late=0)
    code = "pair.broadcast(weights, 0).wait()"
    trainers[0].frames = (StackFrame("/data/train.py", 35, "main", code, is_user=True),)
    assert outline(judge_trainers(trainers)) == ("hang", {"trainer-0": 35})


@pytest.mark.parametrize(
    "frame",
    [
        StackFrame("/data/train.py", 35, "main", "dist.irecv(batch, 1).wait()", is_user=True),
        StackFrame("/lib/site-packages/stages.py", 7, "exchange", "request.wait(timeout)"),
        StackFrame("/lib/site-packages/torch/cuda/__init__.py", 9, "synchronize"),
    ],
)
def test_a_rank_that_waits_for_a_handle_is_not_guessed_to_be_the_cause(frame: StackFrame) -> None:
    trainers = make_trainers(2)
    trainers[0].run("main", 35, (frame,))
    trainers[1].run("load_batch", 88)
    assert outline(judge_trainers(trainers)) == ("hang", {"trainer-1": 88})


def test_ranks_that_took_turns_as_the_source_are_not_said_to_have_parted() -> None:
    trainers = make_waiting_trainers(2, late=1)
    turns = [{"send": [1], "receive": [2]}, {"receive": [1], "send": [2]}]
    for trainer, numbers in zip(trainers, turns, strict=True):
        trainer.groups["0"] = replace(trainer.groups["0"], numbers_by_call_path=numbers)
    assert judge_trainers(trainers).notes == []


def test_a_send_may_be_for_a_process_of_another_world() -> None:
    trainers = make_waiting_trainers(2, late=0)
    trainers[0].run("main", 35, in_library("torch/distributed/distributed_c10d.py", "send"))
    assert judge_trainers(trainers).verdict == "mismatch"
    trainers[0].join((0, 1), "pair")
    trainers[0].groups["pair"] = replace(trainers[0].groups["pair"], world="other")
    assert outline(judge_trainers(trainers)) == ("hang", {"trainer-0": 35})


def test_a_client_without_a_connection_is_guessed_to_wait_for_a_silent_server() -> None:
    trainer = make_role("trainer", 1)[0].run("retry", 12)
    engine = make_role("engine", 1)[0].run("generate", 70)
    engine.activity = {"idle_s": None, "server_address": ("10.0.0.1", 80), "unanswered_s": 50.0}
    verdict = judge_trainers([trainer, engine])
    assert (outline(verdict), verdict.is_guess) == (("hang", {"engine-0": 70}), True)
    engine.activity["unanswered_s"] = 0.0
    assert outline(judge_trainers([trainer, engine])) == ("hang", {"trainer-0": 12})


def test_a_worker_to_which_no_wait_leads_is_listed_as_standing() -> None:
    producer = make_role("producer", 1)[0].run("generate", 20)
    verdict = judge_trainers([*make_waiting_trainers(2, late=0), producer])
    assert outline(verdict) == ("hang", {"trainer-0": 88})
    assert [(each.worker, each.line) for each in verdict.also_standing] == [("producer-0", 20)]


def test_a_restarted_owner_in_a_barrier_is_listed_if_its_queue_has_no_known_consumer() -> None:
    (producer,) = make_role("trainer", 1)
    (owner,) = make_role("learner", 1)
    owner.queues.append(QueueLevel("samples", owner.name, 8, 8, (producer.name,)))
    producer.wait("queue put", [owner.name], queue="samples")
    owner.wait("barrier", [producer.name], "barrier 'ready'")
    (standing,) = judge_trainers([producer, owner]).also_standing
    assert standing.worker == owner.name
    assert "waits for barrier 'ready'" in standing.detail


def test_ranks_that_wait_for_a_key_lead_to_the_one_that_does_not() -> None:
    first, second = make_role("trainer", 2)
    verdict = judge_trainers([first.run("prepare", 15), second.wait("key", [])])
    assert (outline(verdict), verdict.is_guess) == (("hang", {"trainer-0": 15}), True)


def test_a_hang_before_the_first_collective_is_as_old_as_the_workers() -> None:
    first, second = make_role("trainer", 2)
    first.run("main", 8, in_library("torch/distributed/rendezvous.py", "_create_c10d_store"))
    second.run("prepare", 15)
    for trainer in (first, second):
        trainer.activity["idle_s"] = None
    verdict = judge_trainers([first, second])
    assert outline(verdict) == ("hang", {"trainer-1": 15})
    assert verdict.seconds > 0


def test_a_lone_worker_is_its_own_culprit() -> None:
    verdict = judge_trainers([make_role("trainer", 1)[0].run("load_batch", 88)])
    assert (outline(verdict), verdict.is_guess) == (("hang", {"trainer-0": 88}), False)


def test_idle_servers_and_healthy_jobs_get_no_verdict() -> None:
    assert outline(judge_trainers(make_role("trainer", 2))) == ("none", {})
    trainers = make_role("trainer", 1)
    rollouts = make_role("rollout", 2)
    connect_by_queue(trainers, rollouts)
    verdict = judge(take_looks(trainers + rollouts, count=1), [])
    assert outline(verdict) == ("none", {})
    assert [wait.on for wait in verdict.waits] == [["rollout-0", "rollout-1"]]
    assert verdict.queues == trainers[0].queues


# Random jobs


def plant_chain(rng: random.Random) -> tuple[list[SimulatedWorker], SimulatedWorker]:
    """Make roles that wait for each other in a chain. Return all workers, and the last link."""
    roles = ["trainer", "rollout", "reward", "judge"][: rng.randint(1, 4)]
    workers: list[SimulatedWorker] = []
    waiter = None
    for role in roles:
        members = make_trainers(rng.randint(2, 9), role)
        link = rng.choice(members)
        plant_waiting_peers(rng, members, link)
        if waiter is not None:
            plant_wait(rng, waiter, link, members)
        workers += members
        waiter = link
    assert waiter is not None
    return workers, waiter


def plant_waiting_peers(
    rng: random.Random, members: list[SimulatedWorker], link: SimulatedWorker
) -> None:
    """Let all members of a role wait for `link`: in a barrier, or through up to two groups."""
    peers = [member for member in members if member is not link]
    if rng.random() < 0.3:
        for peer in peers:
            peer.wait("barrier", [link.name])
        return
    neighbours = rng.sample(peers, rng.randint(0, len(peers)))
    subgroup = tuple(sorted(member.rank for member in [link, *neighbours]))
    link.join(subgroup, "1")
    for peer in peers:
        if peer in neighbours:
            peer.join(subgroup, "1").enter("all_gather", "1")
        else:
            peer.enter()
        peer.activity["cpu_percent"] = rng.choice([0.0, 100.0])


def plant_wait(
    rng: random.Random,
    waiter: SimulatedWorker,
    link: SimulatedWorker,
    members: list[SimulatedWorker],
) -> None:
    """Let `waiter` wait for `link`, or for any of the `members` of its role."""
    kind = rng.choice(["call", "lock", "queue get", "queue put"])
    if kind == "call":
        waiter.wait("call", [link.name])
        link.served_calls.append(ServedCall("work", waiter.name, 60, thread=1))
    elif kind == "lock":
        waiter.wait("lock", [link.name])
    else:
        names = tuple(member.name for member in members)
        owner = rng.choice([waiter, *members])
        users = (names, ()) if kind == "queue get" else ((), names)
        owner.queues.append(QueueLevel(waiter.name, owner.name, 0, 8, *users))
        waiter.wait("queue get" if kind == "queue get" else "queue put", [owner.name])
        waiter.waits[-1] = replace(waiter.waits[-1], queue=waiter.name)


def add_bystanders(rng: random.Random, workers: list[SimulatedWorker]) -> None:
    """Add workers that nobody waits for, however odd they look, and shuffle all."""
    stopped, computing, waiting = make_role("logger", 3)
    computing.run("plot", 5).activity["cpu_percent"] = 100.0
    waiting.wait("call", [stopped.stop().name])
    workers += [stopped, computing, waiting]
    rng.shuffle(workers)


def test_the_planted_culprit_is_found() -> None:
    for seed in range(300):
        rng = random.Random(seed)
        workers, culprit = plant_chain(rng)
        add_bystanders(rng, workers)
        culprit.run("stuck", 99)
        fault = rng.choice(["sleeps", "holds the GIL", "is stopped", "exits", "computes"])
        absent = {}
        if fault == "holds the GIL":
            culprit.hold_gil()
        elif fault == "is stopped":
            culprit.stop()
        elif fault == "exits":
            workers.remove(culprit)
            absent["exited"] = [culprit.name]
        elif fault == "computes":
            culprit.activity["cpu_percent"] = 100.0
        kind = "busy" if fault == "computes" else "hang"
        line = None if fault in ("is stopped", "exits") else 99
        verdict = judge_trainers(workers, **absent)
        assert outline(verdict) == (kind, {culprit.name: line}), seed
        assert not verdict.is_guess, seed


def test_a_chain_that_is_closed_is_a_deadlock() -> None:
    for seed in range(100):
        rng = random.Random(seed)
        workers, last_link = plant_chain(rng)
        first = next(worker for worker in workers if worker is not last_link)
        last_link.wait("lock", [first.name])
        add_bystanders(rng, workers)
        kind, lines = outline(judge_trainers(workers))
        assert kind == "deadlock", seed
        assert {first.name, last_link.name} <= lines.keys(), seed
        assert not any(name.startswith("logger") for name in lines), seed


def make_chaotic_worker(rng: random.Random, rank: int, names: list[str]) -> SimulatedWorker:
    """Return a trainer that does a few arbitrary things, which need not fit together."""
    worker = SimulatedWorker("trainer", rank).join(tuple(range(len(names))), done=rng.randint(8, 9))
    frames = rng.choice([(), BLOCKED, IN_ALL_REDUCE, IN_BACKWARD, IN_EVENT_LOOP, IN_RUNTIME])
    others = rng.sample(names, rng.randint(0, 2))
    thread = rng.randint(0, 2)
    actions = [
        lambda: worker.enter(rng.choice(["barrier", "all_reduce"])),
        lambda: worker.run("main", 5, frames),
        lambda: worker.wait(rng.choice(get_args(WaitKind)), others, thread=thread, queue="q"),
        lambda: worker.serve("f", rng.choice(names), frames + in_user_code("f", 3), thread),
        lambda: worker.queues.append(QueueLevel("q", worker.name, 0, 1, tuple(others))),
        lambda: worker.activity.update(cpu_percent=100.0, idle_s=rng.choice([None, 0.1])),
        lambda: rng.choice([worker.stop, worker.hold_gil])(),
    ]
    for action in rng.choices(actions, k=rng.randint(0, 3)):
        action()
    return worker


def test_any_looks_give_a_verdict_that_names_only_workers_of_the_job() -> None:
    kinds = set()
    for seed in range(400):
        rng = random.Random(seed)
        names = [f"trainer-{rank}" for rank in range(rng.randint(2, 5))]
        workers = [make_chaotic_worker(rng, rank, names) for rank in range(len(names) - 1)]
        exited = names[-1:] if rng.random() < 0.3 else []
        verdict = judge(take_looks(workers, rng.randint(1, 3), exited=exited), ["trainer"])
        named = {culprit.worker for culprit in verdict.culprits}
        assert named <= {*names[:-1], *exited}, seed
        assert named or verdict.verdict == "none" or verdict.notes, seed
        assert verdict.summary in format_verdict(verdict, "job"), seed
        assert format_why(verdict, "job").startswith("job: "), seed
        kinds.add(verdict.verdict)
    assert kinds == {"none", "busy", "hang", "mismatch", "deadlock"}


def test_a_chain_may_be_longer_than_the_limit_on_recursion() -> None:
    trainers = make_role("trainer", 1200)
    for trainer in trainers[:-1]:
        trainer.wait("lock", [f"trainer-{trainer.rank + 1}"])
    trainers[-1].run("stuck", 99, IN_RUNTIME)
    verdict = judge(take_looks(trainers, count=1), ["trainer"])
    assert outline(verdict) == ("hang", {"trainer-1199": 99})
