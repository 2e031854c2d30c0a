"""The master remembers to which actors weights were broadcast."""

import msgpack

from runtime.control.broadcasts import Broadcasts, ListLoadMethods, RecordBroadcast
from runtime.control.events import MemberChanged
from runtime.control.state_machine import CallId


def send(broadcasts, request):
    (reply,) = broadcasts.handle(request, CallId("trainer-0.1", 0), 0.0)
    return reply.value


def change_state(broadcasts, state):
    broadcasts.handle_event(MemberChanged("rollout-0", "rollout", state, "rollout-0.1", False), 0.0)


def test_a_broadcast_is_remembered_until_its_receiver_is_removed():
    broadcasts = Broadcasts()
    send(broadcasts, RecordBroadcast(["rollout-0", "rollout-1"], "load_weights"))
    send(broadcasts, RecordBroadcast(["rollout-0"], "load_adapter"))
    broadcasts.handle_loss("trainer-0.1", "SIGKILL", 0.0)
    change_state(broadcasts, "restarting")
    assert send(broadcasts, ListLoadMethods("rollout-0")) == ["load_adapter", "load_weights"]
    assert send(broadcasts, ListLoadMethods("rollout-2")) == []

    change_state(broadcasts, "removed")
    assert send(broadcasts, ListLoadMethods("rollout-0")) == []
    assert send(broadcasts, ListLoadMethods("rollout-1")) == ["load_weights"]


def test_broadcasts_survive_a_change_of_master():
    broadcasts = Broadcasts()
    send(broadcasts, RecordBroadcast(["rollout-0"], "load_weights"))
    successor = Broadcasts()
    successor.load(msgpack.unpackb(msgpack.packb(broadcasts.dump())))
    assert send(successor, ListLoadMethods("rollout-0")) == ["load_weights"]
