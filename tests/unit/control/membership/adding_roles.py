"""Make a job with free devices, and add temporary roles to it."""

from runtime.base.messages import encode
from runtime.control.membership.records import TemporaryOptions
from runtime.control.membership.temporary_role_messages import AddTemporaryRole
from tests.unit.control.rig import Rig, role


def job_on(*device_counts):
    """Make a job with so many devices on each host. Its two drivers run on h0, and hold none."""
    nodes = [{"devices": [str(n) for n in range(count)]} for count in device_counts]
    return Rig(role("main", 2, "one", per_group=2), nodes=nodes)


def send(rig, request, by="main-0"):
    """Send a request as a worker does, and return its answer."""
    rig.changes = rig.tell(rig.peers[by], **encode(request))
    return rig.answers[0].value


def add(rig, total=1, most=0, *, owned=True, exist_ok=False, reservation="", **options):
    description = role("a", total, "one" if most else "never", most, reservation=reservation)
    return send(
        rig, AddTemporaryRole(description, b"", TemporaryOptions(**options), owned, exist_ok)
    )
