"""Parses the text of an `--env-file`: NAME=VALUE lines, as in `.env` and `.deepspeed_env`."""

from __future__ import annotations

import json
import re
from collections import ChainMap
from collections.abc import Mapping

from runtime.job.validation import ENV_NAME, IDENTITY_ENV, raise_problems

_DOLLAR_EXPANSION_PATTERN = r"""(?x)
      \\(?P<escaped>\$)                              # \$
    | \$(?P<bare>[A-Za-z_]\w*)                       # $NAME
    | \$\{(?P<name>\w+)(:-(?P<default>[^}$]*))?\}    # ${NAME} and ${NAME:-default}
    | \$[({]                                         # anything else that a shell would expand
"""
_IF_SET_PATTERN = r"(?<!\\)\$\{(?P<name>\w+):\+(?P<text>(?:[^{}]|\{\w+\})*)\}"
"""This matches `${NAME:+text}`, which stands for the text if the variable is set."""
_QUOTED_VALUE_PATTERN = r"""(?P<quote>["'])(?P<text>.*?)(?P=quote)(\s+#.*)?"""
_OPENING_QUOTES = tuple("\"'“„‘")
_MAX_VALUE_LENGTH = 128 * 1024
"""The longest value of a variable. Linux refuses to start a program with a longer one."""

# For each regular expression: what a shell would do with a match, and what to write instead.
_SHELL_SYNTAX_IN_QUOTES = {
    "`": "run the command in backticks. Write its result instead",
    r"\$[\d$?!#@*\[-]": "replace a parameter such as $1 or $$. Write its value instead",
    r"\\\\|\\$": "remove a backslash. Leave that out",
    '"': "remove its inner quotes. Put one pair around the whole value, on a line of its own",
}
_SHELL_SYNTAX = {
    r"\s[A-Za-z_]\w*=": "set a second variable. Give each a line of its own",
    **_SHELL_SYNTAX_IN_QUOTES,
    "'": "remove its inner quotes. Put one pair around the whole value",
    r"\\": "remove a backslash. Put the value in quotes instead",
    r"(^|:|:[-+])~[\w.+-]*($|[/:}])": "replace ~ by a home folder. Write $HOME, or the path",
    r"[;&|<>()]": "take one of ;&|<>() for an operator. Keep only NAME=VALUE on the line",
    r"^(\$\{[^}]*\}|\$(?!\{)|[^\s$])*\s": "end the value at its first space. Leave out the rest",
    r"(?<!\$)\{[^{}]*(,|\.\.)[^{}]*\}": "expand its braces. Write the value that you mean",
}


def parse_env_file(text: str, source: str, outer_env: Mapping[str, str] = {}) -> dict[str, str]:
    """Return the variables that `text` sets. `source` names the file in error messages.

    A line may have `export` or `set` before the name, quotes, and a # comment. Outside of single
    quotes, `$NAME`, `${NAME}`, `${NAME:+if set}` and `${NAME:-default}` are expanded from earlier
    lines, or else from `outer_env`.

    Raise one `ConfigError` that names each wrong line. A line with `export` is meant for a shell,
    so it is also wrong if a shell would read it differently.
    """
    env: dict[str, str] = {}
    visible_env = ChainMap(env, dict(outer_env))
    problems: list[str] = []
    for line_number, line in enumerate(text.split("\n"), 1):
        assignment = re.sub(r"(?i)^(export|set)\s+(?=\w)", "", line.strip())
        if not assignment or assignment.startswith("#"):
            continue
        name, equals, value = assignment.partition("=")
        name = name.rstrip()
        try:
            if not equals or not ENV_NAME.fullmatch(name):
                raise ValueError(f"must be NAME=VALUE, not {line.strip()[:120]!r}")
            if name in IDENTITY_ENV:
                raise ValueError(f"{name} is set by the launcher and cannot be chosen")
            env[name] = _parse_value(name, value, visible_env)
            is_for_shell = line.split()[0] == "export"
            if is_for_shell and not _is_json_container(env[name]):
                _refuse_shell_syntax(name, value)
        except ValueError as error:
            problems.append(f"{source}:{line_number}: {error}")
    raise_problems(problems)
    return env


def _parse_value(name: str, text: str, env: Mapping[str, str]) -> str:
    """Remove the quotes and the comment from the value of `name`, and expand its variables."""
    quoted = re.fullmatch(_QUOTED_VALUE_PATTERN, text.strip())
    if quoted and quoted["quote"] == "'":
        return quoted["text"]
    if quoted:
        value = quoted["text"].replace(r"\"", '"')
    elif text.lstrip().startswith(_OPENING_QUOTES):
        raise ValueError(
            f"{name}: quotes must be straight, and enclose the whole value on one line"
        )
    else:
        value = re.split(r"\s#", text)[0].strip()

    value = re.sub(_IF_SET_PATTERN, lambda match: _expand_if_set_expression(match, env), value)
    value = re.sub(
        _DOLLAR_EXPANSION_PATTERN, lambda match: _expand_dollar_expression(match, name, env), value
    )
    if len(value) > _MAX_VALUE_LENGTH:
        raise ValueError(f"{name} is longer than {_MAX_VALUE_LENGTH} characters")
    return value


def _refuse_shell_syntax(name: str, text: str) -> None:
    difference = _find_shell_syntax(text)
    if difference:
        # Leave the value out of the message, since it may be a secret.
        raise ValueError(
            f"{name}: a shell would {difference}. If it is meant as written, put it in single "
            "quotes, or leave out `export`"
        )


def _find_shell_syntax(text: str) -> str | None:
    """Return what a shell would do with a value, if `_parse_value` does not do the same."""
    quoted = re.fullmatch(_QUOTED_VALUE_PATTERN, text.strip())
    if quoted and quoted["quote"] == "'":
        return _SHELL_SYNTAX["'"] if "'" in quoted["text"] else None

    # Mask the escapes that `_parse_value` handles as a shell does, so that they are accepted:
    # \$, and within quotes also \". They do not count if their backslash is itself escaped.
    if quoted:
        value = re.sub(r'(?<!\\)\\["$]', "_", quoted["text"])
        syntax = _SHELL_SYNTAX_IN_QUOTES
    else:
        value = re.sub(r"(?<!\\)\\\$", "_", re.split(r"\s#", text)[0].rstrip())
        syntax = _SHELL_SYNTAX
    for pattern, difference in syntax.items():
        if re.search(pattern, value):
            return difference
    return None


def _is_json_container(value: str) -> bool:
    """Return whether a value is a JSON object or array, whose quotes are surely meant."""
    try:
        return isinstance(json.loads(value), dict | list)
    except (ValueError, RecursionError):
        return False


def _expand_if_set_expression(match: re.Match[str], env: Mapping[str, str]) -> str:
    if env.get(match["name"]):
        return match["text"]
    return ""


def _expand_dollar_expression(
    match: re.Match[str], assigned_name: str, env: Mapping[str, str]
) -> str:
    """Return the replacement for one match of `_DOLLAR_EXPANSION_PATTERN`, or raise
    `ValueError`.
    """
    if match["escaped"]:
        return "$"
    name = match["bare"] or match["name"]
    if match["default"] is not None:
        return env.get(name) or match["default"]
    # Let an unset variable refer to itself, as in PYTHONPATH=$PYTHONPATH:/x. Such a line extends a
    # list that may not exist yet.
    if name in env or name == assigned_name:
        return env.get(name, "")
    reason = "needs a shell"
    if name:
        reason = f"is not set here (${{{name}:-}} allows that)"
    raise ValueError(
        f"{match[0]} {reason}. For a literal dollar sign, put the value in single quotes"
    )
