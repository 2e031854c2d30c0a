"""Keeps the name under which commands of every version start the admin endpoint (`admin.py`)."""

from runtime.status.admin import main

__all__ = ["main"]
