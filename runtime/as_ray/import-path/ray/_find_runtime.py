"""Import the `runtime` that this folder belongs to, in a Python that may have none or another.

Any version of Python must be able to read this file.
"""

import os
import sys

if sys.version_info < (3, 12):  # noqa: UP036
    raise ImportError(
        "peer-runtime's `ray` needs Python 3.12 or newer, and " + sys.executable + " is older"
    )

_ROOT = os.path.abspath(os.path.join(__file__, "../../../../.."))

sys.path.insert(0, _ROOT)
try:
    from runtime.base import pythons, ray_path
finally:
    del sys.path[0]

pythons.borrow_packages(os.environ.get(ray_path.PACKAGES_VARIABLE, ""))
pythons.check_needed_modules()
