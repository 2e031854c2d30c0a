"""Record for `why` how long this process has waited for weights that its host had received."""

from __future__ import annotations

from runtime.base.logs import advisory
from runtime.calls import context
from runtime.diagnosis.worker_state import RepeatedFetches
from runtime.status import pulse
from runtime.weights.receive.host_copy.sharing import HostSharing, RemoteFetch


@advisory
def note_repeated_fetch(fetch: RemoteFetch, waited_s: float, sharing: HostSharing | None) -> None:
    """Add one transfer to the sum in this process's pulse. `sharing` is None by default."""
    if sharing is not None and not sharing.lacks_room:
        # Do not count this fetch, since the host's receivers already share a copy of the weights.
        # Even then the first version may be fetched twice, and so may a version whose writer has
        # failed.
        return
    earlier = pulse.repeated_fetches
    copy_bytes = fetch.size_bytes * fetch.copy_count
    if sharing is not None:
        lacks_room = True
    elif earlier is not None and earlier.copy_bytes == copy_bytes:
        # Host copies are off and the size is unchanged, so reuse the earlier `lacks_room` instead
        # of measuring the free memory again.
        lacks_room = earlier.lacks_room
    else:
        lacks_room = not fetch.has_room()

    pulse.repeated_fetches = RepeatedFetches(
        host=context.get_identity().info.host,
        seconds=waited_s + (0.0 if earlier is None else earlier.seconds),
        copy_bytes=copy_bytes,
        lacks_room=lacks_room,
        is_host_copy_on=sharing is not None,
    )


def forget_repeated_fetches() -> None:
    """Take back an earlier report of too little memory, since the host has a copy now."""
    pulse.repeated_fetches = None
