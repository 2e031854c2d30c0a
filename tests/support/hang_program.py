"""A training loop whose last rank waits at every third step until somebody writes to its pipe."""

import itertools
import os
import uuid
from pathlib import Path

import runtime


def load_batch() -> str:
    pipe = Path(f"pipe-{uuid.uuid4()}")
    os.mkfifo(pipe)
    return pipe.read_text()


def main() -> None:
    worker = runtime.init()
    is_last = worker.actor_info.rank == worker.actor_info.world_size - 1
    for step in itertools.count(1):
        if step % 3 == 0 and is_last:
            load_batch()
        runtime.barrier("step")
        worker.report(step=step)


if __name__ == "__main__":
    main()
