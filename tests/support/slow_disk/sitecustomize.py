"""Slow down the writes of checkpoints. `tests.support.slowness.SlowDisk` controls the speed."""

import os
import time

_SPEED_FILE = os.environ["SLOW_DISK_SPEED_FILE"]
_POLL_INTERVAL_S = 0.2
_write_at_full_speed = os.pwrite


def _read_speed():
    """Return the bytes that the disk takes in a second, or None if it is not slowed down."""
    try:
        with open(_SPEED_FILE) as file:
            return float(file.read())
    except FileNotFoundError:
        return None


def _wait_for_disk(byte_count):
    """Sleep for as long as the disk needs for so many bytes. Its speed may change meanwhile."""
    while (speed := _read_speed()) is not None:
        if byte_count <= speed * _POLL_INTERVAL_S:
            time.sleep(byte_count / speed if speed else 0)
            return
        began = time.monotonic()
        time.sleep(_POLL_INTERVAL_S)
        byte_count = max(0, byte_count - speed * (time.monotonic() - began))


def _write_slowly(fd, data, offset):
    path = os.readlink(f"/proc/self/fd/{fd}")
    # Only a checkpoint's parts grow with the model. The small files beside them are not delayed.
    if ".parts/" in path:
        _wait_for_disk(memoryview(data).nbytes)
    return _write_at_full_speed(fd, data, offset)


os.pwrite = _write_slowly
