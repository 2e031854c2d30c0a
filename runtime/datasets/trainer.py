"""Give the callbacks for Trainer and Lightning access to a loader's position."""

from __future__ import annotations

from typing import Any

from runtime.datasets.progress import ReadProgress


def find_progress(loader: Any) -> ReadProgress | None:
    """Return how far a loader has read, or None if it is not one of ours."""
    progress = getattr(loader, "_progress", None)
    return progress if isinstance(progress, ReadProgress) else None
