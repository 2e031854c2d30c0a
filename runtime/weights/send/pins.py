"""Record which receivers are reading a source's tensors, and find those that have stalled.

A *pin* is a source's promise to one receiver that its tensors stay as they are. A pin that was
broken or dropped is forgotten, so every later question about it is answered with False.

A stalled pin is broken only when it holds up a publish, and its reader learns that when it unpins.
"""

from __future__ import annotations

from dataclasses import dataclass

from runtime.weights.messages import Pin


@dataclass
class _HeldPin:
    """The request with which a pin was taken, and when its receiver last made progress."""

    request: Pin
    renewed_at: float

    @property
    def stalls_at(self) -> float:
        """Return the time from which the pin counts as stalled."""
        return self.renewed_at + self.request.stall_timeout_s


class PinTable:
    """The pins on one source. A receiver, which is named by its peer id, has at most one."""

    def __init__(self) -> None:
        self._pins: dict[str, _HeldPin] = {}

    def list_receivers(self) -> list[str]:
        """Return the receivers that have a pin. Any thread may ask."""
        return list(self._pins)

    def add(self, receiver: str, request: Pin, now: float) -> None:
        """Give a receiver a pin, which replaces any that it has."""
        self._pins[receiver] = _HeldPin(request, now)

    def has(self, receiver: str, attempt: int) -> bool:
        """Return whether the pin that a receiver has taken in `attempt` is intact."""
        pin = self._pins.get(receiver)
        return pin is not None and pin.request.attempt == attempt

    def renew(self, receiver: str, attempt: int, now: float) -> bool:
        """Note that a receiver makes progress. Return False if its pin is gone."""
        if not self.has(receiver, attempt):
            return False
        self._pins[receiver].renewed_at = now
        return True

    def remove(self, receiver: str) -> None:
        """Forget a receiver's pin, if it has one."""
        self._pins.pop(receiver, None)

    def get_request(self, receiver: str) -> Pin:
        """Return the request with which a receiver has taken its pin."""
        return self._pins[receiver].request

    def collect_lanes(self, attempt: int) -> dict[str, bytes]:
        """Return the encoded lane of each receiver that has asked for one in `attempt`."""
        return {
            receiver: pin.request.lane
            for receiver, pin in self._pins.items()
            if pin.request.attempt == attempt and pin.request.lane
        }

    def list_stalled(self, now: float) -> list[str]:
        """Return the receivers that have made no progress for their stall timeout."""
        return [receiver for receiver, pin in self._pins.items() if pin.stalls_at <= now]

    def find_next_stall(self) -> float | None:
        """Return the time at which the first pin will count as stalled, or None without pins."""
        return min((pin.stalls_at for pin in self._pins.values()), default=None)
