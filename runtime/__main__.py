"""Runs the command `peer-runtime`, which is also available as `python -m runtime`."""

import sys


def main() -> int:
    """Run the command that the process's arguments name, and return its exit code."""
    # A launch must start its agent at once, so it imports nothing of the other commands.
    if sys.argv[1:2] == ["launch"]:
        from runtime.launch import run_and_exit

        run_and_exit(sys.argv[2:])
    from runtime import cli

    return cli.main()


if __name__ == "__main__":
    sys.exit(main())
