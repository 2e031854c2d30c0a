"""Write the command of a launch as a line that can be pasted into a shell.

The line is stored in the job's record, so it has no value of a variable: those are often secrets.
It takes each value from the shell instead, and fails there if the variable is not set.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Mapping, Sequence

from runtime.base.text.shell_words import quote_word
from runtime.launcher.command_line.options import LaunchOptions, locate_flag_values
from runtime.launcher.command_line.overrides import Override

_SETTING_PREFIXES = ("RUNTIME_", "PET_")
"""The variables that begin so can stand for options and settings."""


def get_launch_command() -> list[str]:
    """Return Python's arguments that start the launcher in the way that the user did.

    `-m runtime.launch` does not always work, since a project may have its own package `runtime`.
    """
    if sys.argv[0].endswith("peer-runtime"):
        return [sys.argv[0], "launch"]
    return ["-m", "runtime.launch"]


def quote_launch(argv: Sequence[str]) -> str:
    """Return the line that starts the launcher with `argv`, which `parse_options` has accepted."""
    words = [quote_word(word) for word in argv]
    for field, index, value in locate_flag_values(argv):
        attached_flag = argv[index].removesuffix(value)
        if field == "env":
            name, _, _ = value.partition("=")
            words[index] = quote_word(attached_flag + name)
        elif field == "overrides" and (name := _name_variable(Override.parse(value))):
            key, _, _ = value.partition("=")
            words[index] = quote_word(f"{attached_flag}{key}=") + f'"${{{name}:?}}"'
    command = get_launch_command()
    if command[0] == "-m":
        command.insert(0, sys.executable)
    return " ".join([*map(quote_word, command), *words])


def quote_own_program() -> str:
    """Return the line that has started this Python, for a job that a program launches."""
    return " ".join(map(quote_word, [sys.executable, *sys.orig_argv[1:]]))


def list_variable_names(options: LaunchOptions, env: Mapping[str, str]) -> tuple[str, ...]:
    """Return the names of the variables that the launch was given, and of its settings in `env`."""
    names = set(options.env)
    names.update(filter(None, map(_name_variable, options.overrides)))
    names.update(name for name in env if name.startswith(_SETTING_PREFIXES))
    return tuple(sorted(names))


def _name_variable(override: Override) -> str:
    """Return the shell variable that replaces the value of a `--set`, or "" if the value may stay.

    A single variable keeps its name. A whole table that has variables is named after its key.
    """
    match override.path:
        case ("global_env", name) | ("roles", _, "env", name):
            return name
        case ("global_env",) | ("roles", _, "env"):
            is_table_with_variables = True
        case ("roles",) | ("roles", _):
            is_table_with_variables = "env" in override.text
        case _:
            is_table_with_variables = False
    if not is_table_with_variables:
        return ""
    return re.sub(r"\W", "_", "_".join(override.path), flags=re.ASCII).upper()
