"""Which test messages a link carries, and which wrong bytes they reveal."""

from contextlib import nullcontext

import pytest
import torch

from runtime.weights import tensor_group
from runtime.weights.planning.plan import BUCKET_BYTES
from runtime.weights.process_groups import link_checks
from runtime.weights.process_groups.group_backend import TensorMessage

CPU = torch.device("cpu")
KIB = 1024


@pytest.fixture(autouse=True)
def _do_without_streams(monkeypatch):
    monkeypatch.setattr(torch.cuda, "stream", nullcontext)
    monkeypatch.setattr(link_checks, "_provide_stream", lambda device: None)


def make_message(rank, size_bytes, *, is_send=True):
    return TensorMessage(rank, torch.empty(size_bytes, dtype=torch.uint8, device="meta"), is_send)


def test_each_link_is_tested_once_with_each_size_up_to_its_longest_message():
    tests = []

    def exchange(messages, has_new_link):
        tests.append(([rank for rank, _, _ in messages], messages[0].tensor.nbytes, has_new_link))

    checks = link_checks.LinkChecks(CPU, exchange)
    checks.check_before([make_message(1, 2 * KIB + 1), make_message(2, 5)])
    assert tests == [([1, 2], KIB, True), ([1], 2 * KIB, False), ([1], 4 * KIB, False)]

    tests.clear()
    checks.check_before([make_message(1, 4 * KIB), make_message(2, KIB)])
    checks.check_before([make_message(1, 1), make_message(2, 2 * KIB), make_message(3, 1)])
    assert tests == [([3], KIB, True), ([2], 2 * KIB, False)]

    for _ in range(2):
        checks.check_before([make_message(1, 2**30)])
    sizes = [size_bytes for _, size_bytes, _ in tests[2:]]
    assert sum(sizes) < 16 * KIB * KIB
    assert sizes[-1] == max(BUCKET_BYTES, tensor_group._ROUND_BYTES)


@pytest.mark.parametrize(
    "damage",
    [
        pytest.param(None, id="intact"),
        pytest.param(lambda sent, older: sent.roll(KIB), id="swapped chunks"),
        pytest.param(lambda sent, older: torch.cat([sent[:KIB], older[KIB:]]), id="old bytes"),
        pytest.param(lambda sent, older: sent[:KIB], id="cut short"),
    ],
)
def test_a_receiver_notices_wrong_bytes(damage):
    sent = []
    sender = link_checks.LinkChecks(CPU, lambda messages, _: sent.append(messages[0].tensor))
    sender.check_before([make_message(1, 4 * KIB)])
    arriving = [*sent[:2], sent[2] if damage is None else damage(sent[2], sent[1])]

    def receive(messages, _):
        data = arriving.pop(0)
        messages[0].tensor[: len(data)] = data

    receiver = link_checks.LinkChecks(CPU, receive)
    error = pytest.raises(RuntimeError, match="4096 bytes had wrong values")
    with nullcontext() if damage is None else error:
        receiver.check_before([make_message(0, 4 * KIB, is_send=False)])
    assert not arriving
