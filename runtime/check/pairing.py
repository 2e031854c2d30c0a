"""Choose which ranks of a check send weights to which. This module does no I/O."""

from __future__ import annotations

from collections.abc import Sequence


def choose_senders(host_by_rank: Sequence[str]) -> dict[int, int]:
    """Return the rank of the sender for each rank that receives.

    Every second host receives from the host before it. If the last is left over, it receives from
    the first. The ranks of a single host are paired in the same way, and a single rank with itself.
    """
    ranks_by_host: dict[str, list[int]] = {}
    for rank, host in enumerate(host_by_rank):
        ranks_by_host.setdefault(host, []).append(rank)
    sides = list(ranks_by_host.values())
    if len(sides) == 1:
        sides = [[rank] for rank in sides[0]]

    pairs = list(zip(sides[0::2], sides[1::2], strict=False))
    if len(sides) % 2:
        pairs.append((sides[0], sides[-1]))

    sender_by_receiver = {}
    for senders, receivers in pairs:
        for index, receiver in enumerate(receivers):
            sender_by_receiver[receiver] = senders[index % len(senders)]
    return sender_by_receiver
