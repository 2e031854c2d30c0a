"""Record for `why` how long this process has waited for weights that its host had received."""

from __future__ import annotations

from runtime.calls import context
from runtime.diagnosis.worker_state import RepeatedFetches
from runtime.status import pulse
from runtime.weights.receive.host_copy.sharing import RemoteFetch


def note_repeated_fetch(
    fetch: RemoteFetch, waited_s: float, *, lacks_room: bool, is_host_copy_on: bool
) -> None:
    """Add one transfer to the sum in this process's pulse."""
    if is_host_copy_on and not lacks_room:
        # The first version may be fetched twice, and so may one whose writer has failed.
        return
    earlier = pulse.repeated_fetches
    pulse.repeated_fetches = RepeatedFetches(
        host=context.get_identity().info.host,
        seconds=waited_s + (0.0 if earlier is None else earlier.seconds),
        copy_bytes=fetch.size_bytes * fetch.copy_count,
        lacks_room=lacks_room,
        is_host_copy_on=is_host_copy_on,
    )
