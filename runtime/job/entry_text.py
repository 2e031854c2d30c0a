"""Read the text by which a user names what a role runs."""

from __future__ import annotations

import re
from collections.abc import Sequence

from runtime.errors import ConfigError
from runtime.job import Entry

# Keep these patterns as strings, which `re` compiles at their first use. Launching a script from
# the command line needs none of them.
_DOTTED_NAME_PATTERN = r"[^\W\d]\w*(\.[^\W\d]\w*)*"
_OBJECT_PATH_PATTERN = f"{_DOTTED_NAME_PATTERN}:{_DOTTED_NAME_PATTERN}"
_QUOTED_OR_ESCAPED_PATTERN = r"""\\.|'[^']*'|"(\\.|[^"\\])*\""""
_SHELL_OPERATOR_PATTERN = r"(?<!\S)(&&?|\|\|?|;|<|[12&]?>>?|2>&1)(?!\S)"

_COMMAND_NAME_PATTERN = r"\w[\w.+-]*"
_ASSIGNMENT_PATTERN = r"\w+=.*"

PYTHON_FILE_SUFFIXES = (".py", ".pyz", ".pex")
ENTRY_FORMS = '"pkg.mod:obj", "train.py --x 1", "-m pkg.mod --x 1" or "command --x 1"'


def parse_entry(text: str) -> Entry:
    """Read an entry: "pkg.mod:obj", "pkg.mod.obj", "train.py --x 1", "-m pkg.mod" or a command.

    "exec" before a command keeps it from being read as one of the other forms. Arguments are split
    as a shell splits them. Raise a `ConfigError` that says what is allowed.
    """
    words = _split_entry(text)
    first = words[0]
    arguments = tuple(words[1:])

    if first == "-m":
        if not arguments or not re.fullmatch(_DOTTED_NAME_PATTERN, arguments[0]):
            raise ConfigError(f"entry {text!r}: -m needs the dotted name of a module")
        return Entry("module", arguments[0], arguments[1:])

    if first == "exec":
        if not arguments or not arguments[0]:
            raise ConfigError(f"entry {text!r}: exec needs a command")
        return Entry("program", arguments[0], arguments[1:])

    if re.fullmatch(_ASSIGNMENT_PATTERN, first) and arguments:
        raise ConfigError(f"entry {text!r}: no shell runs an entry; set variables in `env`")

    is_path = "/" in first and ":" not in first
    if is_path or first.endswith((*PYTHON_FILE_SUFFIXES, ".sh")):
        # Call it a script for now. Only the file's content shows whether it is Python, and
        # `plan/entries.py` checks that.
        return Entry("script", first, arguments)

    names_an_object = "." in first and re.fullmatch(_DOTTED_NAME_PATTERN, first)
    if re.fullmatch(_COMMAND_NAME_PATTERN, first) and not names_an_object:
        return Entry("program", first, arguments)

    return _parse_object_entry(text, first, arguments)


def _split_entry(text: str) -> list[str]:
    """Split an entry into one or more words, and refuse what only a shell could run."""
    import shlex

    try:
        words = shlex.split(text)
    except ValueError as error:
        raise ConfigError(f"entry {text!r}: {str(error).lower()}") from None
    if not words:
        raise ConfigError(f"entry {text!r} is empty: say {ENTRY_FORMS}")

    unquoted = re.sub(_QUOTED_OR_ESCAPED_PATTERN, "_", text)
    operator = re.search(_SHELL_OPERATOR_PATTERN, unquoted)
    if operator:
        raise ConfigError(
            f"entry {text!r}: {operator[0]!r} needs a shell, and none runs an entry: "
            "leave it out, or quote it"
        )
    return words


def _parse_object_entry(text: str, name: str, arguments: Sequence[str]) -> Entry:
    """Read the `name` of a function or a class, which is the first word of the entry `text`."""
    import shlex

    file_and_object = re.fullmatch(r"(?:\./)?(.+)\.py:(\w+)", name)
    if file_and_object:
        module = file_and_object[1].replace("/", ".")
        raise ConfigError(
            f'entry {text!r}: name the module, not its file: "{module}:{file_and_object[2]}"'
        )

    if re.fullmatch(_OBJECT_PATH_PATTERN, name):
        target = name
    elif re.fullmatch(_DOTTED_NAME_PATTERN, name) and "." in name:
        module, _, attribute = name.rpartition(".")
        target = f"{module}:{attribute}"
    else:
        raise ConfigError(f"entry {text!r} is not understood: say {ENTRY_FORMS}")

    if arguments:
        raise ConfigError(
            f"entry {text!r}: a function or class takes no arguments here "
            f"(found {shlex.join(arguments)}); it gets the job's config"
        )
    return Entry("object", target)
