"""A lock costs the master linear work, however many ranks share it."""

import pytest

from runtime.control.locks import AcquireLock, Locks, ReleaseLock
from runtime.control.state_machine import CallId
from tests.support.work_counters import LineCounter


@pytest.mark.parametrize("do_holders_die", [False, True])
def test_handing_a_lock_through_all_ranks_is_linear(do_holders_die):
    def count_lines(size):
        locks = Locks()
        peers = [f"trainer-{rank}.0" for rank in range(size)]
        effects = []
        with LineCounter() as lines:
            for peer in peers:
                effects += locks.handle(AcquireLock("one", "token"), CallId(peer, 1), 0.0)
            locks.load(locks.dump())
            for peer in peers:
                if do_holders_die:
                    effects += locks.handle_loss(peer, "SIGKILL", 0.0)
                else:
                    effects += locks.handle(ReleaseLock("one", "token"), CallId(peer, 2), 0.0)
        assert [effect.call.client for effect in effects if effect.call.id == 1] == peers
        assert not locks._calls_by_client
        assert not locks._calls_by_token
        return lines.count

    assert count_lines(320) < 10.3 * count_lines(32)
