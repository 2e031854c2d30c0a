"""Services that have finished at a closed queue start again if the worker that closed it does."""

import pytest

from tests.unit.control.rig import STOPPED, WELL, Rig, role


def begin(policy="one", is_linked=False):
    learner = role("learner", 1, together_with=["actor"] * is_linked)
    actor = role("actor", 2, policy, driver=False, together_with=["learner"] * is_linked)
    return Rig(learner, actor, role("judge", 1))


def get_actors(rig, name):
    return rig.machine._job.roles[name].actors


def list_incarnations(rig):
    return [actor.incarnation for name in ("learner", "actor") for actor in get_actors(rig, name)]


def finish(rig, name, *closers):
    rig.tell(rig.peers[name], op="met_closed", closed_by=list(closers))


def end_stopped_actors(rig):
    for actor in get_actors(rig, "actor"):
        if actor.desired == "stop":
            rig.exits(actor.name, **STOPPED)


@pytest.mark.parametrize("when", ["ended", "ending", "unheard"])
@pytest.mark.parametrize(
    ("policy", "is_linked"), [("one", False), ("gang", False), ("never", False), ("gang", True)]
)
def test_they_start_again_once_whenever_they_have_ended(policy, is_linked, when):
    rig = begin(policy, is_linked)
    closer = rig.peers["learner-0"]
    for name in ("actor-0", "actor-1"):
        if when != "unheard":
            finish(rig, name, closer)
        if when == "ended":
            rig.exits(name, **WELL)
    rig.raises("learner-0")
    if when == "unheard":
        for name in ("actor-0", "actor-1"):
            rig.tell(rig.peers[name], op="leave", closed_by=[closer])
    end_stopped_actors(rig)
    assert list_incarnations(rig) == [1, 1, 1]
    assert [actor.restarts for actor in get_actors(rig, "actor")] == [0, 0]


def test_a_restart_by_the_user_brings_back_only_those_that_have_finished():
    rig = begin()
    finish(rig, "actor-0", rig.peers["learner-0"])
    rig.exits("actor-0", **WELL)
    rig.tell(op="restart", role="learner")
    rig.exits("learner-0", **STOPPED)
    assert list_incarnations(rig) == [1, 1, 0]


def test_the_restart_of_another_worker_leaves_them_finished():
    rig = begin()
    finish(rig, "actor-0", rig.peers["learner-0"])
    rig.exits("actor-0", **WELL)
    rig.raises("judge-0")
    assert list_incarnations(rig) == [0, 0, 0]


def test_a_queue_that_stays_closed_in_a_third_worker_restarts_them_only_once():
    rig = begin()
    closers = rig.peers["learner-0"], rig.peers["judge-0"]
    rig.raises("learner-0")
    for _ in range(2):
        finish(rig, "actor-0", *closers)
        rig.exits("actor-0", **WELL)
    assert list_incarnations(rig) == [1, 1, 0]
    assert get_actors(rig, "actor")[0].gone


def test_the_learner_waits_for_the_end_of_a_service_that_owns_the_closed_queue():
    rig = begin()
    finish(rig, "actor-0", rig.peers["learner-0"], rig.peers["actor-0"])
    rig.raises("learner-0")
    assert list_incarnations(rig) == [0, 0, 0]
    end_stopped_actors(rig)
    assert list_incarnations(rig) == [1, 1, 0]


def test_a_service_that_owns_the_closed_queue_stays_finished_while_the_learner_runs_on():
    rig = begin()
    finish(rig, "actor-0", rig.peers["learner-0"], rig.peers["actor-0"])
    assert rig.exits("actor-0", **WELL) == []
    assert list_incarnations(rig) == [0, 0, 0]
