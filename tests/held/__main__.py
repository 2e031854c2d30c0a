"""Kill ranks, agents and masters of a job that holds every step: `python -m tests.held SEED`.

The disk is slow for most kills, so that ranks restore from memory while their step is written.
It needs root. The exit code is 1 if a restore has wrong bytes, mixes steps or incarnations, or goes
back further than the manual says, or if a held step has pushed out a written one.
"""

import argparse
import shutil
import signal
import sys
import tempfile
from pathlib import Path

from tests.held.kills import HOST_COUNT, inject_kills
from tests.support.hosts import make_testbed


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.held", description=__doc__)
    parser.add_argument("seed", type=int, help="chooses the order, the victims and the moments")
    parser.add_argument("--kills", type=int, default=200, help="how many processes to kill")
    options = parser.parse_args()

    # Exit by an exception, so that the job and the hosts are removed.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    folder = Path(tempfile.mkdtemp(prefix=f"held{options.seed}-"))
    outcomes = []
    with make_testbed(folder, HOST_COUNT) as hosts:
        for outcome in inject_kills(options.kills, folder, hosts, options.seed):
            outcomes.append(outcome)
            print(outcome.describe(), flush=True)

    for kind in sorted({outcome.kind for outcome in outcomes}):
        costs = [outcome.cost for outcome in outcomes if outcome.kind == kind]
        print(f"{kind}: {sum(cost <= 1 for cost in costs)} of {len(costs)} cost at most one step")
    print(f"{sum(outcome.is_borrowed for outcome in outcomes)} were restored during the write")
    wrong_count = sum(bool(outcome.mistakes) for outcome in outcomes)
    print(f"{wrong_count} wrong")
    if wrong_count:
        print(f"the job's folder is kept in {folder}")
        return 1
    shutil.rmtree(folder)
    return 0


if __name__ == "__main__":
    sys.exit(main())
