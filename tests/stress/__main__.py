"""Cancel, time out and interrupt each primitive in a real job: `python -m tests.stress SEED`.

The exit code is 1 if an item was lost, doubled or reordered, or if another promise was broken.
"""

import argparse
import shutil
import signal
import sys
import tempfile
from collections import Counter
from contextlib import nullcontext
from pathlib import Path

from tests.stress import queue_kills
from tests.stress.job import Outcome, run_stress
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
    parser.add_argument(
        "--queue-kills",
        action="store_true",
        help="instead, kill a queue's owner and its producers, in a job for each round",
    )
    return parser.parse_args()


def kill_queues(folder, options):
    """Run the rounds of `queue_kills`, and kill producers too in every second one."""
    outcome = Outcome([], Counter(), "")
    for number in range(options.rounds):
        faults, has_failed, output = queue_kills.run_round(
            folder / str(number),
            f"{options.seed} {number}",
            kills_producers=number % 2 == 1,
            transport=options.transport,
        )
        if faults:
            print(output)
        outcome.faults.extend(f"round {number}: {fault}" for fault in faults)
        outcome.counts["jobs that failed for lost items" if has_failed else "other jobs"] += 1
    return outcome


def shake_primitives(folder, options):
    with make_testbed(folder, count=3) if options.hosts else nullcontext() as hosts:
        return run_stress(
            folder,
            options.seed,
            options.kind or list(KINDS),
            options.rounds,
            transport=options.transport,
            kills=options.kills,
            hosts=hosts,
        )


def main():
    options = parse_options()
    # Exit by an exception, so that the job and the hosts are removed.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    folder = Path(tempfile.mkdtemp(prefix=f"stress{options.seed}-"))
    run = kill_queues if options.queue_kills else shake_primitives
    outcome = run(folder, options)

    print(outcome.output, *outcome.faults, sep="\n")
    print(f"{len(outcome.faults)} faults in {dict(outcome.counts)}")
    if outcome.faults:
        print(f"the job's folder is kept in {folder}")
        return 1
    shutil.rmtree(folder)
    return 0


if __name__ == "__main__":
    sys.exit(main())
