"""A program that shows a use for all default preloads. It checks the process that it was given."""

import os
import sys

preloaded = set(sys.modules)

import lightning  # noqa: E402
import torch  # noqa: E402
from datasets.fingerprint import generate_random_fingerprint  # noqa: E402
from sympy.core.random import random  # noqa: E402
from transformers import Trainer  # noqa: E402, F401

assert {"torch._dynamo", "transformers.modeling_utils", "transformers.trainer"} <= preloaded
assert "transformers.models.auto.tokenization_auto" in preloaded
assert lightning.pytorch.utilities.rank_zero_only.rank == int(os.environ.get("RANK", "0"))
assert not torch.cuda.is_initialized()
assert "JE_ARROW_MALLOC_CONF" not in os.environ

assert torch.cuda.device_count() == 1
assert torch.arange(4).cuda().cpu().tolist() == [0, 1, 2, 3]
print("gpu", torch.cuda.get_device_properties(0).uuid)
print("zygote", id(torch))
print("fingerprint", generate_random_fingerprint())
print("sympy", random())
