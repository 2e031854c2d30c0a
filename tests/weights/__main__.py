"""Kill, freeze and cut off the senders and receivers of weights: `python -m tests.weights SEED`.

It needs root. The exit code is 1 if a receiver has reported wrong weights, if a worker other than
the victim's gang was restarted, or if a survivor of a kill was not free within a second.
"""

import argparse
import itertools
import random
import shutil
import signal
import sys
import tempfile
from pathlib import Path

from tests.support.hosts import make_testbed
from tests.weights.faults import KINDS, SIDES, inject_faults

_FREE_WITHIN_S = 1


def parse_options():
    parser = argparse.ArgumentParser(prog="python -m tests.weights", description=__doc__)
    parser.add_argument("seed", type=int, help="chooses the order, the victims and the moments")
    parser.add_argument("--faults", type=int, default=200, help="how many faults to inject")
    parser.add_argument("--kind", action="append", choices=KINDS, help="inject only this kind")
    return parser.parse_args()


def main():
    options = parse_options()
    combinations = itertools.cycle(itertools.product(options.kind or KINDS, SIDES))
    faults = list(itertools.islice(combinations, options.faults))
    random.Random(options.seed).shuffle(faults)

    # Exit by an exception, so that the job and the hosts are removed.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    folder = Path(tempfile.mkdtemp(prefix=f"weights{options.seed}-"))
    outcomes = []
    with make_testbed(folder, count=3) as hosts:
        for outcome in inject_faults(faults, folder, hosts, options.seed):
            outcomes.append(outcome)
            print(outcome.describe(), flush=True)

    in_transfer = sum(outcome.was_in_transfer for outcome in outcomes)
    wrong = sum(bool(outcome.mistakes) for outcome in outcomes)
    slowest_s = max(outcome.freed_s or 0 for outcome in outcomes)
    print(f"{len(outcomes)} faults, {in_transfer} of them in a transfer: {wrong} wrong")
    print(f"the last survivor of a kill was free after {slowest_s:.2f} s at most")
    if wrong or slowest_s > _FREE_WITHIN_S:
        print(f"the job's folder is kept in {folder}")
        return 1
    shutil.rmtree(folder)
    return 0


if __name__ == "__main__":
    sys.exit(main())
