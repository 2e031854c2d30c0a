"""Read the time of day, for records and screens. Deadlines use a monotonic clock instead."""

from datetime import UTC, datetime


def read_wall_clock() -> float:
    """Return the seconds since the epoch, by this host's clock."""
    return datetime.now(UTC).timestamp()
