"""Reserve nodes at the master, as a cluster does."""

from itertools import islice

from runtime.base.messages import encode
from runtime.control.membership.records import ClusterShape
from runtime.control.membership.reservation_messages import AddReservation, ReleaseReservation
from runtime.control.state_machine import CallId
from runtime.errors import ResourceInsufficientError


def let_hosts_join(rig):
    rig.machine._job.nodes[0].ip = "10.0.0.1"


def send(rig, entry, by="main-0"):
    """Send an entry as a worker does, and return its answer, or None if it waits."""
    rig.tell(rig.peers[by], **encode(entry))
    own = [answer for answer in rig.answers if answer.call == CallId(rig.peers[by], rig.calls)]
    return own[0][-1] if own else None


def reserve(rig, key, counts, by="main-0", gpus_per_bundle=1, wait=False, **shape):
    """Do what a cluster does. Return the host and the GPUs of each node, or None if it waits."""
    bundles = [{"accelerator": gpus_per_bundle}] * sum(counts)
    send(rig, AddReservation(key, bundles, cluster=ClusterShape(key, counts, **shape)), by)
    try:
        return find_nodes(rig, key, wait)
    except ResourceInsufficientError:
        send(rig, ReleaseReservation(key), by)
        raise


def find_nodes(rig, key, wait=True):
    """Return the host and the GPUs of each node of a cluster, or None if it waits."""
    if isinstance(rig.ask("placed", key=key, patient=wait), str):
        return None
    reservation = rig.machine._job.reservations[key]
    bundles = iter(reservation.bundles)
    nodes = []
    for count in filter(None, reservation.cluster.bundle_counts):
        own = list(islice(bundles, count))
        (host,) = {bundle.node for bundle in own}
        nodes.append((host, "".join(device for bundle in own for device in bundle.devices)))
    return nodes
