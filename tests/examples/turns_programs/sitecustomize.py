"""Load the stand-in GPU, and hide torchao, whose import would keep transformers from a preload.

`peer-runtime restart` refuses a job that preloads `tests.support.without_torchao`.
"""

import tests.support.standin.sitecustomize
import tests.support.without_torchao  # noqa: F401
