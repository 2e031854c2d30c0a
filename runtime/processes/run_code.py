"""Do what `python -c CODE` does, as a script: `python run_code.py CODE`.

A role's `python` may be a command such as `uv run`, which takes a script but has no option `-c`.
Any version of Python must be able to read this file.
"""

import sys

if __name__ == "__main__":
    if sys.version_info < (3, 11):  # noqa: UP036
        sys.exit("peer-runtime needs Python 3.11 or newer, and " + sys.executable + " is older")

    # multiprocessing, and code that arrives by value, must not take this file for the program.
    del __file__
    if not sys.flags.safe_path:
        sys.path[0] = ""
    sys.argv[0] = "-c"
    exec(sys.argv.pop(1))
