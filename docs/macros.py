"""Give the site's page of options the help texts of all commands. `zensical.toml` names this."""

import argparse
from collections.abc import Iterator
from unittest.mock import patch

from runtime import cli
from runtime.launcher.command_line.help import format_full_help


def define_env(env) -> None:
    """Define the variables that a page can use. The site's generator calls this."""
    # The parsers take the command's name from the arguments, and their width from the terminal.
    with patch("sys.argv", ["peer-runtime"]), patch.dict("os.environ", COLUMNS="90"):
        parsers = _walk_parsers(cli._build_parser())
        help_by_command = {parser.prog: parser.format_help() for parser in parsers}
        # This command has a parser of its own.
        help_by_command["peer-runtime launch"] = format_full_help("peer-runtime launch")
    env.variables["help_by_command"] = help_by_command


def _walk_parsers(parser: argparse.ArgumentParser) -> Iterator[argparse.ArgumentParser]:
    yield parser
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for subparser in action.choices.values():
                yield from _walk_parsers(subparser)
