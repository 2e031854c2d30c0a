"""The job of `integration/checkpoint/test_endings.py`: a trainer that saves a step, and an engine.

The test and the job signal each other with files in the working directory. As a program, this
module is a driver with a `with runtime.start()` block or, under a launcher, a rank of the trainer.
"""

import argparse
import os
import subprocess
import time
from pathlib import Path

import runtime
from runtime.job_toml import job_from_toml

STEP = 7
STATE_BYTES = 32 << 20
"""A writer shows progress with each 8 MiB, so the state must have several such pieces."""

JOB_FILE = """
[roles.trainer]
entry = "tests.support.endings_program:train"
kind = "elastic"
comm_auto_setup_process_group = false
comm_pre_check = false
restart = { max = 0 }

[roles.engine]
entry = "tests.support.endings_program:serve"
driver = false
restart = { max = 0 }
"""


def write_whole(name, value=""):
    """Write a file that appears with all of its text."""
    draft = Path(f"{name}.draft")
    draft.write_text(str(value))
    draft.rename(name)


def wait_for_any(*names):
    """Wait until one of these files exists, and return its name."""
    while True:
        for name in names:
            if os.path.exists(name):
                return name
        time.sleep(0.2)


def train():
    checkpoints = runtime.CheckpointManager("checkpoints")
    # The test acts on the last rank. Of two ranks, the first has files of its own.
    is_last_rank = int(os.environ["RANK"]) == int(os.environ["WORLD_SIZE"]) - 1
    name = "trainer" if is_last_rank else "first-rank"
    if os.path.exists(f"{name}.pid"):
        write_whole("restored", checkpoints.restore()["step"])
        return

    write_whole(f"{name}.pid", os.getpid())
    is_durable = wait_for_any("save-durable", "save-in-memory") == "save-durable"
    checkpoints.save({"step": STEP, "weights": bytes(STATE_BYTES)}, STEP, durable=is_durable)
    try:
        write_whole(f"{name}-saved")
        if wait_for_any("finish", "crash-trainer") == "crash-trainer":
            raise ValueError("a bad batch")
    finally:
        write_whole(f"{name}-ends")


def serve():
    # The child has a session of its own, as the processes of an inference engine may have.
    child = subprocess.Popen(["sleep", "3600"], start_new_session=True)
    write_whole("child.pid", child.pid)
    write_whole("engine.pid", os.getpid())
    wait_for_any("crash-engine")
    raise ValueError("a bad request")


def drive(options):
    with runtime.start(job_from_toml(JOB_FILE), preload="none", log_dir="logs", **options):
        if wait_for_any("finish", "crash-driver") == "crash-driver":
            raise ValueError("a bug in the driver")
    print("the block has ended without an error")


def main():
    if "TORCHELASTIC_RUN_ID" in os.environ:
        runtime.init()
        train()
        return

    parser = argparse.ArgumentParser()
    parser.add_argument("--shutdown-timeout", type=float)
    parser.add_argument("--drain-timeout", type=float)
    limits, _ = parser.parse_known_args()
    drive(vars(limits))


if __name__ == "__main__":
    main()
