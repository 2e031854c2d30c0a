"""A side group fails its rounds, names the suspects and frees its backend when a step fails."""

import threading

import pytest
import torch

from runtime import MisuseError, PeerLostError
from runtime.weights.control.messages import SideGroupSpec
from runtime.weights.process_groups import gloo_backend, side_group
from runtime.weights.process_groups.group_backend import PostedWork
from tests.unit.control.threaded_job import WAIT_S

CPU = torch.device("cpu")


class FaultyBackend:
    """A backend whose step `faulty` raises, or hangs until the abort."""

    def __init__(self, faulty, hangs=False):
        self._faulty = faulty
        self._hangs = hangs
        self.aborted = threading.Event()
        self.destroyed = threading.Event()
        self.abort = self.aborted.set
        self.destroy = self.destroyed.set

    def connect(self):
        self._take_step("connect")

    def post(self, messages, ready):
        self._take_step("post")
        return [PostedWork(None, (message.rank,)) for message in messages]

    def wait(self, posted):
        self._take_step("wait")

    def _take_step(self, step):
        if step == self._faulty and self._hangs:
            self.aborted.wait(WAIT_S)
        elif step == self._faulty:
            raise RuntimeError("no route")


@pytest.fixture
def open_group(job, monkeypatch):
    names = ("trainer-0", "far-0", "far-1")
    members = tuple(job[name].run(side_group.describe_participant, CPU) for name in names)

    def open_with(backend, stall_timeout_s=WAIT_S):
        monkeypatch.setattr(side_group, "GlooBackend", lambda *_: backend)
        group = side_group.SideGroup(SideGroupSpec("id", members), CPU, stall_timeout_s)
        job.cleanups.callback(group.close, "the test has ended")
        return group

    return open_with


def send_to_last(group):
    return group.exchange([(group.spec.members[-1].peer, torch.ones(1))], [])


@pytest.mark.parametrize(
    ("step", "hangs", "words"),
    [
        ("connect", False, r"far-\[0-1\] could not connect: no route"),
        ("connect", True, "could not connect within 0.01 s"),
        ("post", False, "with far-1 failed: no route"),
        ("wait", False, "with far-1 failed: no route"),
    ],
)
def test_a_failed_step_fails_this_round_and_later_ones(open_group, step, hangs, words):
    backend = FaultyBackend(step, hangs)
    group = open_group(backend, 0.01 if hangs else WAIT_S)
    for _ in range(2):
        with pytest.raises(PeerLostError, match=words) as caught:
            send_to_last(group).result(WAIT_S)
        assert (caught.value.rank == 1) == (step != "connect")
        assert backend.destroyed.wait(WAIT_S)
    assert backend.aborted.is_set()
    assert not group.has_reached_members


def test_a_death_closes_the_running_groups_and_new_ones(job, open_group):
    under_way = send_to_last(open_group(FaultyBackend("wait", hangs=True)))
    assert not under_way.cancel()
    job.kill("far-0")
    with pytest.raises(PeerLostError, match=r"far-0 is gone \(SIGKILL\)"):
        under_way.result(WAIT_S)
    assert not open_group(FaultyBackend(None)).is_open


def test_no_round_is_open_when_close_returns(open_group):
    group = open_group(FaultyBackend("wait", hangs=True))
    under_way = send_to_last(group)
    group.close("enough")
    assert "enough" in str(under_way.exception(0))


def test_a_round_takes_only_contiguous_tensors_for_other_members(open_group):
    group = open_group(FaultyBackend(None))
    own, other, _ = [member.peer for member in group.spec.members]
    for peer in (own, "stranger"):
        with pytest.raises(MisuseError, match="is not one of the other members"):
            group.exchange([(peer, torch.ones(1))], [])
    with pytest.raises(MisuseError, match="needs contiguous tensors"):
        group.exchange([], [(other, torch.ones(2, 2).T)])


def test_gloo_listens_on_the_first_named_interface_or_else_at_the_address_of_its_host(
    job, monkeypatch
):
    for address, expected in [("127.0.0.2", "127.0.0.2"), ("", "127.0.0.1")]:
        job["trainer-0"].identity.host_address = address
        assert gloo_backend._choose_network() == {"hostname": expected}
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "first,second")
    assert gloo_backend._choose_network() == {"interface": "first"}


def test_a_backend_that_cannot_be_aborted_is_named_and_still_freed(open_group, caplog):
    def fail():
        raise RuntimeError("it is stuck")

    backend = FaultyBackend(None)
    backend.abort = fail
    open_group(backend).close("enough")
    assert backend.destroyed.wait(WAIT_S)
    assert "could not be aborted: it is stuck" in caplog.text


@pytest.mark.parametrize(
    ("backend", "expected"), [("NcclBackend", "meta"), ("HelperBackend", "cpu")]
)
def test_only_nccl_in_this_process_takes_tensors_on_the_device(job, monkeypatch, backend, expected):
    monkeypatch.setattr(side_group, "uses_nccl", lambda spec: True)
    monkeypatch.setattr(side_group, backend, lambda *_: FaultyBackend(None))
    spec = SideGroupSpec("id", (side_group.describe_participant(CPU),))
    has_helper = backend == "HelperBackend"
    group = side_group.SideGroup(spec, torch.device("meta"), WAIT_S, use_nccl_helper=has_helper)
    group.close("enough")
    assert group.device.type == expected
