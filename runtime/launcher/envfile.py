"""Reads `--env-file`: NAME=VALUE lines as in `.env` and `.deepspeed_env`. Pure."""

from __future__ import annotations

import re
from collections import ChainMap
from collections.abc import Mapping

from runtime.job import ENV_NAME, IDENTITY_ENV, raise_problems

_DOLLAR = r"""\\(?P<escaped>\$)|\$(?P<bare>[A-Za-z_]\w*)|\$\{(?P<name>\w+)(:-(?P<default>[^}$]*))?\}|\$[({]"""
_IF_SET = r"(?<!\\)\$\{(\w+):\+((?:[^{}]|\{\w+\})*)\}"
_LONGEST = 128 * 1024
"""Linux starts no program with a longer variable."""


def parse_env_file(text: str, source: str, around: Mapping[str, str] = {}) -> dict[str, str]:
    """`export` or `set` before the name, quotes and # comments are allowed. `$NAME`, `${NAME}`, `${NAME:+if set}` and
    `${NAME:-default}` are replaced from earlier lines, else from `around`, except in single quotes.

    Raises one `ConfigError` naming each wrong line.
    """
    env: dict[str, str] = {}
    known = ChainMap(env, dict(around))
    problems: list[str] = []
    for number, line in enumerate(text.split("\n"), 1):
        stripped = re.sub(r"(?i)^(export|set)\s+(?=\w)", "", line.strip())
        if not stripped or stripped.startswith("#"):
            continue
        name, equals, value = stripped.partition("=")
        name = name.rstrip()
        try:
            if not equals or not ENV_NAME.fullmatch(name):
                raise ValueError(f"must be NAME=VALUE, not {line.strip()[:120]!r}")
            if name in IDENTITY_ENV:
                raise ValueError(f"{name} is set by the launcher and cannot be chosen")
            env[name] = _value(name, value, known)
        except ValueError as error:
            problems.append(f"{source}:{number}: {error}")
    raise_problems(problems)
    return env


def _value(name: str, text: str, known: Mapping[str, str]) -> str:
    def replaced(match: re.Match[str]) -> str:
        wanted = match["bare"] or match["name"]
        if match["escaped"] or match["default"] is not None:
            return match["escaped"] or known.get(wanted) or match["default"]
        if wanted in known or wanted == name:  # a list that is added to may be new
            return known.get(wanted, "")
        why = f"is not set here (${{{wanted}:-}} allows that)" if wanted else "needs a shell"
        raise ValueError(f"{match[0]} {why}; a dollar sign that is meant goes in single quotes")

    quoted = re.fullmatch(r"""(["'])(.*?)\1(\s+#.*)?""", text.strip())
    if quoted and quoted[1] == "'":
        return quoted[2]
    if not quoted and text.lstrip().startswith(tuple("\"'“„‘")):
        raise ValueError(
            f"{name}: quotes must be straight, and enclose the whole value on one line"
        )
    written = quoted[2].replace(r"\"", '"') if quoted else re.split(r"\s#", text)[0].strip()
    written = re.sub(_IF_SET, lambda match: match[2] if known.get(match[1]) else "", written)
    value = re.sub(_DOLLAR, replaced, written)
    if len(value) > _LONGEST:
        raise ValueError(f"{name} is longer than {_LONGEST} characters")
    return value
