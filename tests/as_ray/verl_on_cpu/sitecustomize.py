"""Hide those packages of the test environment that an installation of verl would not have.

verl and transformers import them if they find them. These versions of `kernels` and `trl` do not
fit, and `torchao` costs each process seconds. Python runs this file at its start.
"""

import sys

for name in ("kernels", "torchao", "trl"):
    sys.modules[name] = None
