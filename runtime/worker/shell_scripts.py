"""Read what a worker's shell scripts would make of a `PYTHONPATH` that is no longer empty.

This only searches their text. Where it errs, it should rather cost a watcher than change a script.
"""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Sequence

_MAX_SCRIPT_CHARACTERS = 256 * 1024
_COMMENT_PATTERN = r"(?m)^[ \t]*#.*"
_SOURCED_FILE_PATTERN = r"""(?m)(?:^|\s)(?:source|\.) +["'${]*([\w./~-]+)"""
_SHELL_FILE_PATTERN = r"(?<![\w./~-])[\w./~-]+\.(?:ba)?sh\b"
_DEFAULT_PATTERN = r"""\$\{PYTHONPATH:?[-=](?!(""|'')?\})"""
_CONDITION_PATTERN = r"(\[|\btest)\s[^]\n;]*(\$\{?|-v )PYTHONPATH\b"
_OPTIONAL_SEPARATOR_PATTERN = r"\$\{PYTHONPATH:?\+"


def read_scripts(command: Sequence[str]) -> str:
    """Return the text of a command, and of the scripts that it leads to."""
    texts = [*command]
    # Read the first operand whatever its name, since that is a shell's script. Read a later operand
    # only if it is named like a script, since it may be a large data file.
    operands = [argument for argument in command[1:] if not argument.startswith("-")]
    unread = [shutil.which(command[0]) or command[0], *operands[:1]]
    unread += _list_named_scripts("\n".join(command), ".")
    seen = set()
    while unread:
        path = os.path.realpath(unread.pop())
        if path not in seen:
            seen.add(path)
            text = _read_without_comments(path)
            texts.append(text)
            unread += _list_named_scripts(text, os.path.dirname(path))
    return "\n".join(texts)


def tests_for_empty_path(scripts: str) -> bool:
    """Return whether scripts give `PYTHONPATH` a default, or have it in a condition."""
    return bool(re.search(_DEFAULT_PATTERN, scripts) or re.search(_CONDITION_PATTERN, scripts))


def avoids_empty_entry(scripts: str) -> bool:
    """Return whether scripts extend `PYTHONPATH` as in `src${PYTHONPATH:+:$PYTHONPATH}`."""
    return bool(re.search(_OPTIONAL_SEPARATOR_PATTERN, scripts))


def _list_named_scripts(text: str, folder: str) -> list[str]:
    """Return the paths at which the scripts may be that a script in `folder` sources or runs."""
    paths = []
    for name in re.findall(_SOURCED_FILE_PATTERN, text) + re.findall(_SHELL_FILE_PATTERN, text):
        # In a name like `$HERE/env.sh`, the variable's value is unknown. It is usually the script's
        # folder or the working directory, so try both.
        end = name.partition("/")[2]
        paths += [os.path.expanduser(name), f"{folder}/{name}", f"{folder}/{end}", f"./{end}"]
    return paths


def _read_without_comments(path: str) -> str:
    """Return the text of a file that may be a shell script, or else nothing."""
    if path.endswith(".py") or not os.path.isfile(path):
        return ""
    try:
        with open(path, encoding="ascii", errors="replace") as file:
            text = file.read(_MAX_SCRIPT_CHARACTERS)
    except OSError:
        return ""
    return "" if "\0" in text else re.sub(_COMMENT_PATTERN, "", text)
