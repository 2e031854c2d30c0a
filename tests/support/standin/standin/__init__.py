"""Let a test look into the stand-in GPUs of its own process."""

from standin.library import library

# The order is that of `Counter` in native/memory.h.
COUNTERS = (
    "to_pageable",
    "to_pinned",
    "from_pageable",
    "from_pinned",
    "live",
    "peak",
    "used_devices",
)


def counters():
    """Return the bytes copied to and from the host, and those on all devices, now and at most.

    `used_devices` has bit n set if anything was ever allocated on `cuda:n`.
    """
    return {name: library.standin_get_counter(index) for index, name in enumerate(COUNTERS)}


def reset():
    """Set the counts of copied bytes to zero, and the peak to what is allocated now."""
    library.standin_reset_counters()


def busy(seconds):
    """Act as if the current device had so much work queued. Blocking copies wait for it."""
    library.standin_set_busy(seconds)


def physical(device=None):
    """Return the host's number of `cuda:device`, by default of the calling thread's device."""
    if device is None:
        device = library.standin_get_device()
    number = library.standin_get_physical(device)
    if number < 0:
        raise RuntimeError("CUDA error: invalid device ordinal")
    return number
