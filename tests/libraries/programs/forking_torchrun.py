"""Run torchrun. Its ranks share its imports, and find this folder's modules."""

import sys

from tests.support.forking_torchrun import run_torchrun

# Lightning reads the rank when it is imported, so only torchmetrics below it can be shared.
run_torchrun(sys.argv[1:], preloads=["tests.libraries.shared_imports", "torchmetrics"])
