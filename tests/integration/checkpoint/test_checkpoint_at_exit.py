"""A save that begins while the interpreter exits."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from runtime import CheckpointManager


def test_what_is_begun_in_an_exit_function_is_done(tmp_path: Path) -> None:
    program = f"""if True:
        import asyncio, atexit
        from runtime import CheckpointManager
        manager = CheckpointManager({str(tmp_path)!r})
        atexit.register(lambda: asyncio.run(manager.save_async(bytes(1_000_000), step=7)))
    """
    subprocess.run([sys.executable, "-c", program], check=True, timeout=50)
    assert CheckpointManager(tmp_path).load_sync(7) == bytes(1_000_000)
