"""One process of a role has the right to warn about a wait."""

import msgpack

from runtime.control.state_machine import CallId
from runtime.control.warning_claims import ClaimWarning, ReleaseWarning, WarningClaims


def send(claims, peer, request):
    (reply,) = claims.handle(request, CallId(peer, 0), 0.0)
    return reply.value


def test_a_claim_lasts_until_its_holder_releases_it_or_is_lost():
    claims = WarningClaims()
    claim = ClaimWarning("trainer", "x")
    assert send(claims, "trainer-0.1", claim)
    assert send(claims, "rollout-0.1", ClaimWarning("rollout", "x"))
    assert send(claims, "trainer-1.1", ClaimWarning("trainer", "y"))

    send(claims, "trainer-1.1", ReleaseWarning("trainer", "x"))
    assert not send(claims, "trainer-1.1", claim)
    send(claims, "trainer-0.1", ReleaseWarning("trainer", "x"))
    assert send(claims, "trainer-1.1", claim)
    claims.handle_loss("trainer-1.1", "SIGKILL", 0.0)
    assert send(claims, "trainer-2.1", claim)


def test_claims_survive_a_change_of_master():
    claims = WarningClaims()
    send(claims, "trainer-0.1", ClaimWarning("trainer", "x"))
    successor = WarningClaims()
    successor.load(msgpack.unpackb(msgpack.packb(claims.dump())))
    assert not send(successor, "trainer-1.1", ClaimWarning("trainer", "x"))
