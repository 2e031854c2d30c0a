"""Play one soak by hand, as root: `python -m tests.soak SEED`.

The exit code is 1 on a violation.
"""

import argparse
import shutil
import signal
import sys
import tempfile
from pathlib import Path

from tests.soak.schedule import parse_schedule
from tests.soak.soak import Setup, play


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.soak", description=__doc__)
    parser.add_argument("seed", type=int, help="chooses the faults and the kind of job")
    parser.add_argument("--rounds", type=int, default=6, help="how many rounds of faults to draw")
    parser.add_argument("--schedule", type=parse_schedule, help="faults to play, as printed")
    parser.add_argument("--heartbeat-timeout", type=float, default=10, help="in seconds")
    parser.add_argument("--torch", action="store_true", help="train with a loader and gloo")
    parser.add_argument("--broken", action="store_true", help="run a job that is wrong on purpose")
    parser.add_argument("--keep", action="store_true", help="keep the records of a good run, too")
    options = parser.parse_args()
    setup = Setup(
        seed=options.seed,
        rounds=options.rounds,
        heartbeat_timeout=options.heartbeat_timeout,
        uses_torch=options.torch,
        is_broken=options.broken,
        schedule=options.schedule,
    )

    # Exit by an exception, so that the hosts are removed.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    folder = Path(tempfile.mkdtemp(prefix=f"soak{setup.seed}-"))
    outcome = play(setup, folder)
    print(outcome.describe())
    if not outcome.violations and not options.keep:
        shutil.rmtree(folder)
    return 1 if outcome.violations else 0


if __name__ == "__main__":
    sys.exit(main())
