"""Look at libraries that the program may have imported, without importing them.

`sys.modules` has a module from the moment its import begins. While another thread is half way
through that import, the module lacks most of its names, and the import may still fail.
"""

from __future__ import annotations

import sys
from types import ModuleType


def get_imported(name: str) -> ModuleType | None:
    """Return the module `name` if its import has succeeded, else None. This never waits."""
    module = sys.modules.get(name)
    # `_initializing` is true while the import runs. The `import` statement reads the same flag to
    # decide whether it has to wait.
    spec = getattr(module, "__spec__", None)
    if getattr(spec, "_initializing", False):
        return None
    # Look again, in case the import has failed since the first lookup. A failed import takes the
    # module out of `sys.modules` before it clears `_initializing`.
    if sys.modules.get(name) is not module:
        return None
    return module
