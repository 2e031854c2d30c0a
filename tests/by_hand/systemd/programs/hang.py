"""Wait for a forked and a spawned child, which both hang."""

import multiprocessing
import time
from pathlib import Path


def read_sample(method: str) -> None:
    Path(method).touch()
    time.sleep(3600)


if __name__ == "__main__":
    for method in ("fork", "spawn"):
        child = multiprocessing.get_context(method).Process(target=read_sample, args=(method,))
        child.start()
    child.join()
