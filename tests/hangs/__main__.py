"""Inject many hangs, and count the right verdicts: `python -m tests.hangs SEED`.

The exit code is 1 if a verdict was wrong, or came later than the limit plus 5 s.
"""

import argparse
import random
import shutil
import signal
import sys
import tempfile
from contextlib import nullcontext
from pathlib import Path

from tests.hangs.injections import FAULTS, inject_faults
from tests.support.hosts import make_testbed

_ALLOWED_DELAY_S = 5
_DEFAULT_LIMIT_S = 60


def parse_options():
    parser = argparse.ArgumentParser(prog="python -m tests.hangs", description=__doc__)
    parser.add_argument("seed", type=int, help="chooses the order, the victims and the moments")
    parser.add_argument("--rounds", type=int, default=1, help="how often to inject each fault")
    parser.add_argument("--limit", type=float, default=3, help="--hang-timeout; 0 for its default")
    parser.add_argument("--three-hosts", action="store_true", help="use test hosts; needs root")
    names = [fault.name for fault in FAULTS]
    parser.add_argument("--fault", action="append", choices=names, help="inject only this one")
    parser.add_argument("--show", action="store_true", help="print right verdicts, too")
    return parser.parse_args()


def main():
    options = parse_options()
    kinds = [fault for fault in FAULTS if not options.fault or fault.name in options.fault]
    faults = kinds * options.rounds
    random.Random(options.seed).shuffle(faults)
    deadline_s = (options.limit or _DEFAULT_LIMIT_S) + _ALLOWED_DELAY_S

    # Exit by an exception, so that the job and the hosts are removed.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    folder = Path(tempfile.mkdtemp(prefix=f"hangs{options.seed}-"))
    results = []
    with make_testbed(folder, count=3) if options.three_hosts else nullcontext() as hosts:
        for result in inject_faults(faults, folder, options.seed, options.limit or None, hosts):
            results.append(result)
            print(result.describe(), flush=True)
            if result.mistakes or options.show:
                print(result.screen, flush=True)

    wrong = sum(bool(result.mistakes) for result in results)
    late = sum(result.seconds > deadline_s for result in results)
    slowest_s = max(result.seconds for result in results)
    print(f"{len(results)} faults: {wrong} wrong, {late} late; the slowest took {slowest_s:.1f} s")
    if wrong or late:
        print(f"the jobs' folders are kept in {folder}")
        return 1
    shutil.rmtree(folder)
    return 0


if __name__ == "__main__":
    sys.exit(main())
