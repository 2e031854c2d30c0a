"""Which ranks of a check send weights to which."""

import pytest

from runtime.check.pairing import choose_senders


@pytest.mark.parametrize(
    ("hosts", "sender_by_receiver"),
    [
        ("a", {0: 0}),
        ("aaa", {1: 0, 2: 0}),
        ("aaaa", {1: 0, 3: 2}),
        ("aabb", {2: 0, 3: 1}),
        ("abb", {1: 0, 2: 0}),
        ("aabcc", {2: 0, 3: 0, 4: 1}),
        ("abcd", {1: 0, 3: 2}),
    ],
)
def test_every_host_takes_part_and_receives_from_another(hosts, sender_by_receiver):
    assert choose_senders(hosts) == sender_by_receiver
