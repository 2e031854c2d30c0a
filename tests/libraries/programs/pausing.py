"""Hold a rank still while the test looks at the job. The test asks for that by a file."""

import time
from pathlib import Path

import runtime

REQUEST = Path("pause")


def pause_until_signalled():
    if REQUEST.exists():
        print("paused in evaluation")
        runtime.current_worker().stop_event.wait()


def pause_until_released():
    if REQUEST.exists():
        print("paused in saving")
    while REQUEST.exists():
        time.sleep(0.02)
