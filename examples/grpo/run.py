"""Start the job of job.toml with options, as in `python examples/grpo/run.py --steps 1000`.

Other options, such as `--log-dir`, go to the launcher (see `peer-runtime launch --help-all`).
"""

from __future__ import annotations

import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
# The package `examples` is not installed: it is found in the repository's folder.
sys.path.insert(0, str(HERE.parent.parent))

from examples.common.start import make_parser, start  # noqa: E402
from examples.grpo.settings import FAST, Settings  # noqa: E402

if __name__ == "__main__":
    description = "Two trainers, two rollouts and a reward teach a tiny transformer to add."
    parser = make_parser(description, 500, "out/grpo", "60 steps: does it begin to learn?")
    batch_sizes = {"groups": Settings.groups, "warm_batch": Settings.warm_batch}
    start(parser, HERE, FAST, batch_sizes)
