"""Move weights within one process, by the real planning, sending and receiving.

Only the side group is played. Each source and each receiver runs on a thread of its own.
"""

import threading
from collections import defaultdict, deque
from concurrent.futures import ThreadPoolExecutor

import torch

from runtime.base.concurrency.futures import SafeFuture
from runtime.weights.checksums import checksum_lane
from runtime.weights.messages import Offer
from runtime.weights.packing import BucketBuffers
from runtime.weights.planning.lanes import encode_lane
from runtime.weights.planning.layouts import digest_layout, encode_layout
from runtime.weights.planning.offers import OfferIndex
from runtime.weights.planning.plan import make_plan
from runtime.weights.receive.kept_plans import KeptPlans
from runtime.weights.receive.receiving import GroupLanes, IncomingTransfer
from runtime.weights.send.lane_sending import LaneSender

CPU = torch.device("cpu")
WAIT_S = 60


def do_nothing():
    pass


def index_offers(layouts):
    """Return the index of some layouts that have travelled as offers."""
    plans = KeptPlans()
    offers = []
    for layout in layouts:
        offer = Offer(encode_layout(layout), digest_layout(layout))
        plans.add_offer(offer)
        offers.append(plans.get_offer(offer))
    return OfferIndex(offers, [f"trainer-{rank}" for rank in range(len(offers))], do_nothing)


def plan_for(layouts, wanted, mapped=(), turn=0):
    index = index_offers(layouts)
    return make_plan(index, wanted, mapped=mapped, turn=turn, note_progress=do_nothing)


class PlayedWire:
    """Moves a message when both of its ends have posted it, as gloo and NCCL do."""

    def __init__(self, device=CPU):
        self.device = device
        self.sizes = []
        """The bytes of each message that has moved."""
        self._lock = threading.Lock()
        self._posted = defaultdict(lambda: (deque(), deque()))

    def post(self, messages):
        """Post a round. Each message is a source and a receiver, 0 for a send, and a tensor."""
        finished = SafeFuture()
        open_links = {link for link, _, _ in messages}
        with self._lock:
            for link, end, tensor in messages:
                assert tensor.device == self.device
                assert tensor.is_contiguous()
                self._posted[link][end].append((tensor, open_links, finished))
                if all(self._posted[link]):
                    self._move(link)
        return finished

    def count_unmatched(self, source, receiver, end):
        """Count the messages of a link that only one end has posted, which is 0 for the source."""
        with self._lock:
            return len(self._posted[source, receiver][end])

    def _move(self, link):
        ends = [queue.popleft() for queue in self._posted[link]]
        sent, received = (tensor for tensor, _, _ in ends)
        assert len(sent) == len(received) > 0
        received.copy_(sent)
        self.sizes.append(len(sent))
        for _, open_links, finished in ends:
            open_links.remove(link)
            if not open_links:
                finished.settle()


class PlayedGroup:
    """One member's end of a wire. It also stands for a receiver's `AttemptWaiter`."""

    def __init__(self, wire, peer):
        self.device = wire.device
        self.is_open = True
        self._wire = wire
        self._peer = peer

    def exchange(self, sends, receives):
        messages = [((self._peer, peer), 0, tensor) for peer, tensor in sends]
        messages += [((peer, self._peer), 1, tensor) for peer, tensor in receives]
        return self._wire.post(messages)

    def close(self, reason):
        self.is_open = False

    def wait_for_work(self, work, peers, *, is_slow):
        return work.result(WAIT_S)


def play_transfer(senders, plans, destinations, mapped=(), device=CPU):
    """Carry out the plan of each receiver, compare all checksums, and return the wire."""
    wire = PlayedWire(device)
    lane_senders = {}
    for source in {source for plan in plans for source in plan.lanes}.difference(mapped):
        lanes = {
            f"engine-{rank}": encode_lane(plan.lanes[source])
            for rank, plan in enumerate(plans)
            if source in plan.lanes
        }
        peer = f"trainer-{source}"
        lane_senders[peer] = LaneSender(PlayedGroup(wire, peer), lanes, do_nothing)
        lane_senders[peer].start(senders[source])

    def receive(rank):
        plan = plans[rank]
        name = f"engine-{rank}"
        stacks = {source: senders[source].stacks for source in mapped}
        buffers = BucketBuffers(device)
        transfer = IncomingTransfer(
            plan, destinations[rank], stacks, buffers, do_nothing, verify=True
        )
        peers = {source: f"trainer-{source}" for source in plan.lanes if source not in mapped}
        group = PlayedGroup(wire, name)

        def resume_lanes(paused, number):
            assert not any(wire.count_unmatched(peer, name, end=1) for peer in paused)
            for pause_end in [lane_senders[peer].resume(name, number) for peer in paused]:
                pause_end.result(WAIT_S)

        transfer.post_first_rounds(GroupLanes(peers, group, group, resume_lanes))
        transfer.run()
        for source, lane in plan.lanes.items():
            expected = checksum_lane(senders[source], encode_lane(lane), do_nothing)
            assert list(transfer.checksums[source]) == expected

    with ThreadPoolExecutor(len(plans)) as pool:
        others = [pool.submit(receive, rank) for rank in range(1, len(plans))]
        receive(0)
        for other in others:
            other.result()
    for lane_sender in lane_senders.values():
        assert lane_sender.failure.result(WAIT_S) == ""
    return wire
