"""The agent: the process on each host that starts and watches the workers of that host.

Begin with `process.py`, which puts its parts together.
"""

from typing import Any


def main(*arguments: Any) -> None:
    """Run the agent for a launcher of version 0.1, which then reports that the versions differ."""
    from runtime.agent import process

    process.main(*arguments)
