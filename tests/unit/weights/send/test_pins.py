"""The pins on a source, in a time that the tests give."""

from runtime.weights.messages import Pin
from runtime.weights.send.pins import PinTable


def pin(attempt, stall_timeout_s=30.0, lane=b""):
    return Pin(attempt, copy=1, stall_timeout_s=stall_timeout_s, lane=lane)


def test_a_pin_stalls_after_the_timeout_of_its_own_receiver():
    pins = PinTable()
    assert pins.find_next_stall() is None
    pins.add("patient-0.0", pin(1), now=100)
    pins.add("hasty-0.0", pin(2, stall_timeout_s=5), now=110)
    assert pins.find_next_stall() == 115
    assert pins.list_stalled(114.9) == []
    assert pins.list_stalled(115) == ["hasty-0.0"]
    assert pins.list_stalled(130) == ["patient-0.0", "hasty-0.0"]


def test_a_slow_transfer_keeps_its_pin_for_an_hour():
    pins = PinTable()
    pins.add("rollout-0.0", pin(1), now=0)
    for now in range(29, 3600, 29):
        assert pins.list_stalled(now) == []
        assert pins.renew("rollout-0.0", 1, now)
    assert pins.find_next_stall() == now + 30


def test_a_removed_pin_is_not_revived_by_a_renewal():
    pins = PinTable()
    pins.add("rollout-0.0", pin(1), now=0)
    pins.remove("rollout-0.0")
    pins.remove("rollout-0.0")
    assert not pins.renew("rollout-0.0", 1, now=1)
    assert not pins.has("rollout-0.0", 1)
    assert pins.list_receivers() == []


def test_a_new_attempt_replaces_the_pin_of_the_old_one():
    pins = PinTable()
    pins.add("rollout-0.0", pin(1), now=0)
    pins.add("rollout-0.0", pin(2), now=10)
    assert not pins.renew("rollout-0.0", 1, now=20)
    assert pins.has("rollout-0.0", 2)
    assert pins.find_next_stall() == 40


def test_a_restarted_receiver_does_not_inherit_the_pin():
    pins = PinTable()
    pins.add("rollout-0.0", pin(1), now=0)
    assert not pins.has("rollout-0.1", 1)


def test_only_the_lanes_of_one_attempt_are_collected():
    pins = PinTable()
    pins.add("rollout-0.0", pin(1, lane=b"first"), now=0)
    pins.add("rollout-1.0", pin(1), now=0)
    pins.add("rollout-2.0", pin(2, lane=b"other"), now=0)
    assert pins.collect_lanes(1) == {"rollout-0.0": b"first"}
