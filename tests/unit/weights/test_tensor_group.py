"""Move tensors by gloo between workers that are threads of this process."""

import pickle

import pytest
import torch

from runtime import Closed, MisuseError, PeerLostError, TensorGroup, Timeout
from runtime.base import waits
from runtime.weights.process_groups import side_group
from tests.unit.control.threaded_job import WAIT_S, find_wait, wait_until
from tests.unit.weights.group_job import FIRST, ROLES, SECOND, TEACHER, WORKERS, job

__all__ = ["job"]  # These are fixtures.


def test_tensors_of_any_layout_arrive_through_one_side_group(job):
    values = torch.arange(1.0, 25.0)
    pairs = [
        (values[:21], torch.zeros(21)),
        (values.view(4, 6).T, torch.zeros(6, 8)[:, ::2]),
        (values[:3].expand(2, 3), torch.zeros(3, 2).T),
        (torch.nn.Parameter(values), torch.nn.Parameter(torch.zeros(24))),
        (values[1], torch.zeros(())),
        (values[:0], torch.zeros(0)),
        (torch.complex(values, values).conj(), torch.zeros(24, dtype=torch.complex64)),
    ]
    ends = set()
    for sent, received in pairs:
        moved = waits.progress.items_moved
        receiving = job.start(FIRST, "recv", received, TEACHER)
        job.groups[TEACHER].send(sent, FIRST)
        assert receiving.result(WAIT_S) is received
        assert received.equal(sent)
        assert waits.progress.items_moved == moved + 2
        ends |= side_group._running_groups
    assert len(ends) == 2
    assert all(end.has_reached_members for end in ends)


def test_each_member_can_broadcast(job):
    for source in WORKERS:
        job.check_broadcast(source)


def test_a_pair_has_one_transfer_at_a_time_in_each_direction(job):
    group = job.groups[TEACHER]
    receiving = job.start(TEACHER, "recv", torch.zeros(1), FIRST)
    assert find_wait("recv() of tensor group 'logits'").on == (FIRST,)
    for _ in range(2):
        with pytest.raises(MisuseError, match="with student-0 runs on another thread"):
            group.recv(torch.zeros(1), FIRST)
    echo = job.start(FIRST, "recv", torch.zeros(1), TEACHER)
    group.send(torch.ones(1), FIRST)
    job.start(FIRST, "send", echo.result(WAIT_S), TEACHER).result(WAIT_S)
    assert receiving.result(WAIT_S).item() == 1


@pytest.mark.parametrize("wrong", [torch.zeros(3, 2), torch.zeros(2, 3).int()])
def test_a_mismatch_is_refused_on_all_ends_and_nothing_moves(job, wrong):
    tensors = {TEACHER: torch.ones(2, 3), FIRST: torch.zeros(2, 3), SECOND: wrong}
    calls = [job.start(name, "broadcast", tensors[name], TEACHER) for name in WORKERS]
    for call in calls:
        with pytest.raises(MisuseError, match=r"\(2, 3\), but student-1 receives into"):
            call.result(WAIT_S)
    assert not tensors[FIRST].any()
    job.check_broadcast()


def test_wrong_arguments_are_refused(job):
    group = job.groups[TEACHER]
    tensor = torch.zeros(1)
    for call, words in [
        (lambda: TensorGroup("", ROLES), "must be a non-empty string"),
        (lambda: TensorGroup(5, ROLES), "must be a non-empty string"),
        (lambda: TensorGroup("x", "teacher"), "give a list"),
        (lambda: TensorGroup("x", [1]), "give a list"),
        (lambda: TensorGroup("x", ["student"]), "is not a member"),
        (lambda: TensorGroup("x", [*ROLES, "judge"]).members, "names the role 'judge'"),
        (lambda: group.send(tensor, 0), "name one of"),
        (lambda: group.broadcast(tensor, "judge-0"), "name one of"),
        (lambda: group.recv(tensor, TEACHER), "itself"),
        (lambda: group.send([1], FIRST), "not a list"),
        (lambda: group.send(tensor.to("meta"), FIRST), "dense"),
        (lambda: group.recv(tensor.expand(2), FIRST), "expanded"),
        (lambda: group.recv(tensor, FIRST, timeout=-1), "timeout=-1"),
    ]:
        with pytest.raises(MisuseError, match=words):
            call()


def test_a_pickled_group_has_the_same_members(job):
    group = pickle.loads(pickle.dumps(job.groups[TEACHER]))
    assert group.members == [FIRST, SECOND, TEACHER]
    assert repr(group) == "TensorGroup('logits', roles=['student', 'teacher'])"


def test_a_timeout_names_who_is_missing_and_leaves_the_group_usable(job):
    group = job.groups[TEACHER]
    with pytest.raises(Timeout, match=r"send\(\) .* 0.01 s for student-1"):
        group.send(torch.zeros(1), SECOND, timeout=0.01)
    with pytest.raises(Timeout, match=r"recv\(\) .* for student-0"):
        group.recv(torch.zeros(1), FIRST, timeout=0)
    job.check_broadcast()
    job.check_broadcast(FIRST)


def test_closing_ends_a_wait_and_a_new_group_connects_anew(job):
    job.check_broadcast()
    with job.groups[FIRST]:
        waiting = job.start(FIRST, "recv", torch.zeros(1), TEACHER)
        find_wait("recv()")
    assert isinstance(waiting.exception(WAIT_S), Closed)
    with pytest.raises(Closed, match="'logits' is closed"):
        job.start(FIRST, "send", torch.zeros(1), TEACHER).result(WAIT_S)
    job.settle()
    job.open_group(FIRST)
    job.check_broadcast()


@pytest.mark.parametrize("method", ["send", "recv"])
def test_a_death_ends_the_wait_and_the_next_call_meets_the_restarted_member(job, method):
    job.check_broadcast()
    waiting = job.start(TEACHER, method, torch.zeros(1), SECOND)
    find_wait(f"{method}()")
    job.settle()
    job.kill(SECOND)
    with pytest.raises(PeerLostError, match="student-1") as caught:
        waiting.result(WAIT_S)
    assert (caught.value.role, caught.value.rank) == ("student", 1)
    job.restart(SECOND)
    job.open_group(SECOND)
    job.check_broadcast()


def test_a_receiver_outlasts_the_timeout_of_a_broadcast(job):
    early = job.start(FIRST, "broadcast", torch.zeros(1), TEACHER)
    find_wait("broadcast()")
    job.settle()
    with pytest.raises(Timeout, match="student-1"):
        job.groups[TEACHER].broadcast(torch.zeros(1), TEACHER, timeout=0.01)
    late = job.start(SECOND, "broadcast", torch.zeros(1), TEACHER)
    job.groups[TEACHER].broadcast(torch.ones(1), TEACHER)
    assert early.result(WAIT_S).item() == late.result(WAIT_S).item() == 1


def test_a_death_fails_all_members_that_wait_in_a_broadcast(job):
    calls = [job.start(name, "broadcast", torch.zeros(1), TEACHER) for name in (TEACHER, FIRST)]
    wait_until(lambda: sum("broadcast()" in wait.what for wait in waits.list_open_waits()) == 2)
    job.settle()
    job.kill(SECOND)
    for call in calls:
        with pytest.raises(PeerLostError, match="student-1 is gone"):
            call.result(WAIT_S)


def test_the_death_of_a_third_member_does_not_end_a_wait(job):
    sending = job.start(TEACHER, "send", torch.ones(1), FIRST)
    find_wait("send()")
    job.settle()
    job.kill(SECOND)
    receiving = job.start(FIRST, "recv", torch.zeros(1), TEACHER)
    sending.result(WAIT_S)
    assert receiving.result(WAIT_S).item() == 1
