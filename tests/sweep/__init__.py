"""A sweep of other people's models, each compared with what its own library does.

`subjects/` builds tiny models, `checks.py` and `exports.py` resume, export and send them, and
`groups.py` says which subject gets which check. `__main__.py` is the command.
"""

import os

import tests.support.without_torchao  # noqa: F401

# Some default configs of transformers would download another config, or a kernel.
os.environ["HF_HUB_OFFLINE"] = "1"
