"""`peer-runtime launch|status|logs|stop|list`, also as `python -m runtime`."""

import sys


def main() -> int:
    """A launch imports nothing of the other commands: its agent is to start at once."""
    if sys.argv[1:2] == ["launch"]:
        from runtime.launch import command

        command(sys.argv[2:])
    from runtime import cli

    return cli.main()


if __name__ == "__main__":
    sys.exit(main())
