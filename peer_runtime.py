"""Run the command `peer-runtime`.

This file lies outside the package so that it finds ours, even where PYTHONPATH leads to a project
with a `runtime` of its own.
"""

import os
import sys


def main() -> int:
    sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))
    from runtime import __main__

    del sys.path[0]
    return __main__.main()


if __name__ == "__main__":
    sys.exit(main())
