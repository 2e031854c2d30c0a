"""Start the job of job.toml with options, as in `python examples/sft/run.py --steps 600`.

Other options, such as `--log-dir`, go to the launcher (see `peer-runtime launch --help-all`).
"""

from __future__ import annotations

import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
# The package `examples` is not installed: it is found in the repository's folder.
sys.path.insert(0, str(HERE.parent.parent))

from examples.common.start import make_parser, start  # noqa: E402
from examples.sft.settings import FAST, Settings  # noqa: E402

if __name__ == "__main__":
    description = "Train a small GPT with two trainers and an evaluator."
    parser = make_parser(
        description, 300, "out/sft", "a tiny model, 40 steps: is everything in place?"
    )
    start(parser, HERE, FAST, batch_sizes={"batch": Settings.batch})
