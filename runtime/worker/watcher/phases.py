"""Keep the open phases of a worker, and show them in its pulse.

A *phase* is a stretch of the program in which a lack of progress is no hang, such as an evaluation.
Phases of different threads and tasks may overlap in any order. The one that has begun last counts
as the innermost.

The thread that enters a phase writes that down itself, since it may keep the GIL afterwards.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from runtime.base.checks import check_seconds
from runtime.errors import MisuseError
from runtime.status.pulse import DEBUGGER_PHASE_NAME, MAX_PHASE_NAME_LENGTH

if TYPE_CHECKING:
    from runtime.status.pulse import PhaseRecord, PulseFile


class OpenPhases:
    """The phases that are open in this process. Any thread and any signal handler may use it."""

    def __init__(self) -> None:
        self._pulse_file: PulseFile | None = None
        # Each change of a dict is atomic, so no lock is needed.
        self._records: dict[object, PhaseRecord] = {}
        self._debugger_since: float | None = None
        self._debugged_s = 0.0
        """How long the debugger has stopped the program in all, apart from a present stop."""

    def publish_to(self, pulse_file: PulseFile | None) -> None:
        """Write all later changes to `pulse_file`, or with None to nowhere."""
        self._pulse_file = pulse_file

    def begin(self, name: str, timeout_s: float | None) -> object:
        """Open a phase, and return the key with which to `end` it."""
        key = object()
        # Record the start by a clock that stands still while the program is in the debugger.
        since = (self._debugger_since or time.monotonic()) - self._debugged_s
        self._records[key] = (name, since, timeout_s)
        self._publish()
        return key

    def end(self, key: object) -> None:
        """Close the phase for which `begin` has returned `key`."""
        del self._records[key]
        self._publish()

    def find_innermost_name(self) -> str:
        """Return the name of the innermost phase, or "" if none is open."""
        innermost, _ = self._choose_shown_phases()
        return innermost[0] if innermost else ""

    def set_debugging(self, *, is_debugging: bool) -> None:
        """Say whether a debugger has stopped the program. That time counts for no other phase."""
        since = self._debugger_since
        if is_debugging and since is None:
            self._debugger_since = time.monotonic()
            self._publish()
        elif not is_debugging and since is not None:
            self._debugged_s += time.monotonic() - since
            self._debugger_since = None
            self._publish()

    def _publish(self) -> None:
        pulse_file = self._pulse_file
        if pulse_file is None:
            return
        # Repeat until what we have written is current. Another thread may write newer phases just
        # before our write, which would then replace them with older ones.
        written = None
        while (current := self._choose_shown_phases()) != written:
            pulse_file.write_phases(*current)
            written = current

    def _choose_shown_phases(self) -> tuple[PhaseRecord | None, PhaseRecord | None]:
        """Return the innermost phase, and the phase whose timeout runs out first."""
        debugger_since = self._debugger_since
        if debugger_since is not None:
            return (DEBUGGER_PHASE_NAME, debugger_since, None), None

        innermost = None
        first_due = None
        first_deadline = float("inf")
        for name, since, timeout_s in self._records.copy().values():
            innermost = (name, since + self._debugged_s, timeout_s)
            if timeout_s is not None and since + timeout_s < first_deadline:
                first_due = innermost
                first_deadline = since + timeout_s
        return innermost, first_due


class PhaseBlock:
    """The context manager that `Worker.phase` returns. It may be entered more than once."""

    def __init__(self, phases: OpenPhases, name: str, timeout: float | None) -> None:
        if not isinstance(name, str) or not 0 < len(name) <= MAX_PHASE_NAME_LENGTH:
            raise MisuseError(
                f"name={name!r:.80}: must be a string of 1 to {MAX_PHASE_NAME_LENGTH} characters, "
                "as in phase('evaluation')"
            )
        self._phases = phases
        # Convert to a plain `str`, since the pulse file cannot take a subclass such as `StrEnum`.
        self._name = str.__str__(name)
        self._timeout_s = check_seconds("timeout", timeout, above_0=True)
        self._keys: list[object] = []

    def __enter__(self) -> None:
        self._keys.append(self._phases.begin(self._name, self._timeout_s))

    def __exit__(self, *_: object) -> None:
        self._phases.end(self._keys.pop())
