"""Run the modelled replicas of `test_weight_updates.py` with host copies, which are real files.

A round is one number, which names what the senders held when it was sent. The locks and the header
are the product's. A killed process closes its files, and a frozen one keeps them.

With `fetch = "changes"`, senders keep a base. Changes give the right number only if the round holds
that of the base, so a header that names a wrong base is found without the help of a checksum.
"""

import os
from collections import Counter
from contextlib import suppress
from typing import NamedTuple

import pytest

from runtime.calls.discovery.directory import get_actor_name
from runtime.weights.control import messages
from runtime.weights.control.messages import AttemptReport
from runtime.weights.control.name_runs import shorten_names
from runtime.weights.control.sender_lists import complete_group, digest_texts
from runtime.weights.receive.host_copy.shared_file import open_shared_file
from runtime.weights.receive.host_copy.writing import (
    CopyFollower,
    CopyWriter,
    HostCopy,
    WriterStopped,
)
from tests.sim.weight_updates import NAME, World, lower_limits, run_world  # noqa: F401

ROUND_COUNT = 3
STALL_TIMEOUT_S = 30


def locate_round(number):
    return 4096 + 8 * number


class HostCopyWorld(World):
    may_follow = True
    host_count = 2
    gets_changes = False

    def __init__(self, seed, job_dir):
        self.job_dir = job_dir
        self.copies = {}
        """For each worker, the key of its host copy and its opening of that."""
        self.writers = {}
        self.torn_publications = set()
        """Those for which a writer with a broken pin has written rounds of another publish."""
        super().__init__(seed)

    def kill(self, worker):
        self.stop_writing(worker)
        self.close_copy(worker)
        super().kill(worker)

    def close_copy(self, worker):
        with suppress(KeyError):
            _, copy = self.copies.pop(worker)
            copy.file.close()

    def stop_writing(self, worker):
        with suppress(KeyError):
            self.writers.pop(worker).close()

    def write_or_follow(self, me, order):
        senders = [repr(source.participant) for source in order.sources]
        key = digest_texts([me.participant.host, *senders])
        if me.worker not in self.copies or self.copies[me.worker][0] != key:
            self.close_copy(me.worker)
            file = open_shared_file(self.job_dir, key)
            self.copies[me.worker] = (
                key,
                HostCopy(file, ROUND_COUNT, gets_changes=self.gets_changes),
            )
        _, copy = self.copies[me.worker]
        has_room = not self.has_faults or self.random.random() < 0.95
        access = copy.write_or_follow(
            order.publication, repr(order.replica), me.worker, lambda: has_room
        )
        if isinstance(access, CopyWriter):
            self.writers[me.worker] = access
        self.seen[type(access).__name__] += 1
        return copy, access

    def fetch(self, me, order):
        try:
            yield from self.fetch_with_host_copy(me, order)
        finally:
            # A killed process's generator ends late, when its successor may be writing.
            if self.processes.get(me.worker) is me:
                self.stop_writing(me.worker)

    def fetch_with_host_copy(self, me, order):
        copy, access = self.write_or_follow(me, order)
        is_writer = isinstance(access, CopyWriter)
        is_follower = isinstance(access, CopyFollower)
        runs = shorten_names(get_actor_name(source.participant.peer) for source in order.sources)
        request = messages.ReportPinned(NAME, order.attempt, self.check_sources(order))
        base = self.find_base(order, access)
        needs_group = not is_follower and base is None
        request.group_sources = runs if needs_group else ()
        request.is_writer = is_writer
        transfer = yield request
        if transfer.report.outcome != "ok":
            return
        group = complete_group(transfer, order)
        assert (group is not None) == needs_group
        if is_writer:
            assert not needs_group or len(group.members) == 1 + len(order.sources)
            access.give_up_base()

        me.held = 0
        me.content = None
        if is_follower:
            rounds = yield from self.follow(access)
        elif base is not None:
            rounds = yield from self.apply_changes(order, copy, access, base)
        else:
            rounds = yield from self.receive_rounds(order, copy, access)
        report = self.check_sources(order) if rounds else AttemptReport("retry", "no writer")
        if report.outcome == "ok":
            expected = order.sources[0].copy
            assert rounds == [expected] * ROUND_COUNT, "a rank has a round of another publish"
            me.content = self.publish_by_copy[expected]
            self.whole_ranks[order.attempt] += 1
            self.seen["followed to the end"] += is_follower
        if rounds and access is not None:
            self.note_fetch(order)
        answer = yield messages.ConfirmUpdate(NAME, order.attempt, report, 1)
        if answer.outcome == "ok":
            me.held = order.publication

    def find_base(self, order, access):
        """Return the base from which a writer fetches changes, or None."""
        return None

    def note_fetch(self, order):
        """Tell the senders that a host copy has their version now."""

    def receive_rounds(self, order, copy, writer):
        """Receive what the first sender holds by then, which is wrong if its pin has broken."""
        rounds = []
        for number in range(ROUND_COUNT):
            yield None
            sender = self.processes.get(get_actor_name(order.sources[0].participant.peer))
            rounds.append(sender.copy if sender else 0)
            if writer is not None:
                if rounds[-1] != order.sources[0].copy:
                    self.torn_publications.add(order.publication)
                os.pwrite(copy.file.descriptor, rounds[-1].to_bytes(8), locate_round(number))
                yield None
                writer.count_round()
        return rounds

    def follow(self, follower):
        """Return the rounds in the host copy, or None if its writer has failed."""
        rounds = []
        for number in range(ROUND_COUNT):
            stalls_at = self.now + STALL_TIMEOUT_S
            try:
                while not follower.has_round(number):
                    if self.now > stalls_at:
                        self.seen["writer stalled"] += 1
                        follower.copy.stop_following(follower.publication)
                        return None
                    yield None
            except WriterStopped:
                self.seen["writer stopped"] += 1
                return None
            yield None
            data = os.pread(follower.copy.file.descriptor, 8, locate_round(number))
            rounds.append(int.from_bytes(data))
        return rounds


class Base(NamedTuple):
    publication: int
    copy: int


class ChangesWorld(HostCopyWorld):
    gets_changes = True

    def __init__(self, seed, job_dir):
        self.fetched = {}
        """For each sender's peer, the version in its copy, if a host has fetched that."""
        self.bases = {}
        super().__init__(seed, job_dir)

    def hold(self, me, content):
        peer = me.participant.peer
        if peer in self.fetched:
            self.bases[peer] = self.fetched.pop(peer)
        # The version may be dense, or a checkpoint may need the memory.
        if self.random.random() < 0.05:
            self.bases.pop(peer, None)
        return super().hold(me, content)

    def list_pinned_sources(self, order):
        copies = {process.copy for process in self.processes.values()}
        return [source for source in order.sources if source.copy in copies]

    def note_fetch(self, order):
        for source in self.list_pinned_sources(order):
            self.fetched[source.participant.peer] = Base(order.publication, source.copy)

    def find_base(self, order, access):
        if not isinstance(access, CopyWriter):
            return None
        bases = [self.bases.get(source.participant.peer) for source in order.sources]
        if all(base is not None and base.publication == access.base for base in bases):
            return bases[0]
        self.seen["other base"] += bool(access.base)
        return None

    def apply_changes(self, order, copy, writer, base):
        """Return the rounds after the changes, or None if a sender refuses since a pin broke."""
        rounds = []
        for number in range(ROUND_COUNT):
            yield None
            if len(self.list_pinned_sources(order)) < len(order.sources):
                self.seen["changes broke off"] += 1
                return None
            old = int.from_bytes(os.pread(copy.file.descriptor, 8, locate_round(number)))
            # For a torn base, the checksum is wrong, and the bucket is fetched whole.
            assert old == base.copy or base.publication in self.torn_publications
            rounds.append(order.sources[0].copy)
            os.pwrite(copy.file.descriptor, rounds[-1].to_bytes(8), locate_round(number))
            yield None
            writer.count_round()
        self.seen["changes applied"] += 1
        return rounds


def simulate_host_copies(world):
    try:
        return run_world(world)
    finally:
        for worker in list(world.copies):
            world.stop_writing(worker)
            world.close_copy(worker)


@pytest.mark.usefixtures("lower_limits")
def test_followers_get_whole_publications_and_reach_the_newest_once_faults_stop(tmp_path):
    worlds = (HostCopyWorld(seed, str(tmp_path)) for seed in range(30))
    seen = sum(map(simulate_host_copies, worlds), Counter())
    kinds = ["CopyWriter", "followed to the end", "writer stopped", "writer stalled"]
    assert all(seen[kind] >= 3 for kind in kinds), seen


@pytest.mark.usefixtures("lower_limits")
def test_changes_are_applied_only_to_the_publication_that_they_start_from(tmp_path):
    worlds = (ChangesWorld(seed, str(tmp_path)) for seed in range(30))
    seen = sum(map(simulate_host_copies, worlds), Counter())
    kinds = ["changes applied", "changes broke off", "other base", "followed to the end"]
    assert all(seen[kind] >= 3 for kind in kinds), seen
