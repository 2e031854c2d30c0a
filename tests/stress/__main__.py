"""Cancel, time out and interrupt each primitive in a real job: `python -m tests.stress SEED`.

The exit code is 1 if an item was lost, doubled or reordered, or if another promise was broken.
"""

import argparse
import shutil
import signal
import sys
import tempfile
from contextlib import nullcontext
from pathlib import Path

from tests.stress.job import run_stress
from tests.stress.workers import KINDS
from tests.support.hosts import make_testbed


def parse_options():
    parser = argparse.ArgumentParser(prog="python -m tests.stress", description=__doc__)
    parser.add_argument("seed", type=int)
    parser.add_argument("--rounds", type=int, default=40, help="how many rounds each kind gets")
    parser.add_argument("--kind", action="append", choices=KINDS, help="run only this kind")
    parser.add_argument("--transport", default="auto")
    parser.add_argument("--kills", action="store_true", help="kill a fourth worker in the rounds")
    parser.add_argument("--hosts", action="store_true", help="use three test hosts; needs root")
    return parser.parse_args()


def main():
    options = parse_options()
    # Exit by an exception, so that the job and the hosts are removed.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    folder = Path(tempfile.mkdtemp(prefix=f"stress{options.seed}-"))
    with make_testbed(folder, count=3) if options.hosts else nullcontext() as hosts:
        outcome = run_stress(
            folder,
            options.seed,
            options.kind or list(KINDS),
            options.rounds,
            transport=options.transport,
            kills=options.kills,
            hosts=hosts,
        )

    print(outcome.output, *outcome.faults, sep="\n")
    print(f"{len(outcome.faults)} faults in {dict(outcome.counts)}")
    if outcome.faults:
        print(f"the job's folder is kept in {folder}")
        return 1
    shutil.rmtree(folder)
    return 0


if __name__ == "__main__":
    sys.exit(main())
