"""Inject random faults into the RL example, and audit its training: `python -m tests.rl SEED`.

It needs root. The exit code is 1 if the job does not go on, if a healthy prompt was not trained
once in each epoch, or if a result was too old or came from weights that a resume had undone.
"""

import argparse
import shutil
import signal
import sys
import tempfile
from pathlib import Path

from tests.rl.faults import HOST_COUNT, StruckRun, draw_faults
from tests.support.hosts import make_testbed


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.rl", description=__doc__)
    parser.add_argument("seed", type=int, help="chooses the order, the victims and the moments")
    parser.add_argument("--faults", type=int, default=100, help="how many faults to inject")
    parser.add_argument("--gpus", type=int, default=0, help="stand-in GPUs for each host")
    options = parser.parse_args()

    # Exit by an exception, so that the job and the hosts are removed.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    folder = Path(tempfile.mkdtemp(prefix=f"rl{options.seed}-"))
    print(f"the job's folder is {folder}, and is kept if anything is wrong", flush=True)
    with (
        make_testbed(folder, HOST_COUNT) as hosts,
        StruckRun(folder, hosts, options.seed, options.gpus) as run,
    ):
        for fault in draw_faults(options.faults, options.seed):
            print(run.inject(fault).describe(), flush=True)
        mistakes = run.finish()

    records, kept = run.list_steps()
    print(f"{len(kept)} steps, and {len(records) - len(kept)} more that were undone")
    print(f"{len(run.list_skipped())} prompts were put off or skipped")
    print(*mistakes, f"{len(mistakes)} wrong", sep="\n")
    if mistakes:
        return 1
    shutil.rmtree(folder)
    return 0


if __name__ == "__main__":
    sys.exit(main())
