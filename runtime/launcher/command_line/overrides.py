"""Applies `--set KEY=VALUE` to the table of a job file, before the job is built from it.

`job_toml.py` knows the keys and types of the job itself, and checks them afterwards. The keys below
`config` belong to the user's program, so there the file is the only guide: a key must be in it, and
keeps its type. `--set +KEY=VALUE` lifts both rules. Nothing here reads a file or prints.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress
from decimal import Decimal
from typing import Any, NamedTuple

from runtime.base.text.toml import format_key, format_value, parse_toml
from runtime.errors import ConfigError, join_names, suggest_name
from runtime.job import JobSpec
from runtime.job.validation import raise_problems
from runtime.job_toml import parse_job_table
from runtime.launcher.command_line.flag_values import BOOL_BY_WORD

_KEY_PART_PATTERN = r'"[^"]+"|[^."\s]+'

_MAX_LISTED_KEYS = 12


class Override(NamedTuple):
    """One use of `--set`."""

    path: tuple[str, ...]
    """The parts of the dotted key."""
    text: str
    """The value as the user has typed it."""
    is_forced: bool = False
    """The key began with "+", so it may be new, or get a value of another type."""

    @classmethod
    def parse(cls, argument: str) -> Override:
        """Parse `KEY=VALUE` or `+KEY=VALUE`. Raise `ValueError`."""
        key, equals, text = argument.partition("=")
        key = key.strip()
        is_forced = key.startswith("+")
        key = key.removeprefix("+")
        parts = re.findall(_KEY_PART_PATTERN, key)
        if not equals or not parts or ".".join(parts) != key:
            raise ValueError("must be KEY=VALUE without spaces, as in config.lr=1e-5")
        return cls(tuple(part.strip('"') for part in parts), text, is_forced)

    @property
    def key(self) -> str:
        """Return the dotted key."""
        return _join_key(self.path)


def read_job_with_overrides(text: str, source: str, overrides: Sequence[Override]) -> JobSpec:
    """Read the text of the job file `source`, and apply `overrides` in their order.

    Raise one `ConfigError` with a line for each mistake.
    """
    document = parse_toml(text, source)
    problems = []
    for override in overrides:
        try:
            _apply_override(document, override, source)
        except ValueError as error:
            problems.append(f"--set {override.key}={override.text}: {error}")
    raise_problems(problems)

    try:
        return parse_job_table(document, [], source)
    except ConfigError:
        if not overrides:
            raise
    # Parse again, only to raise the same error with `--set` in its message. The first call could
    # not use this label, since `source` also gives the job its default name.
    return parse_job_table(document, [], f"{source} with --set")


def _apply_override(document: dict[str, Any], override: Override, source: str) -> None:
    """Change one value of `document`. Raise a `ValueError` that says what to write."""
    path = override.path
    table = document
    for depth, name in enumerate(path):
        if name not in table:
            _check_new_key(document, table, override, depth, source)
        if depth == len(path) - 1:
            table[name] = _parse_value(override, table.get(name))
            return
        table = table.setdefault(name, {})
        if not isinstance(table, dict):
            parent = _join_key(path[: depth + 1])
            raise ValueError(f"{parent} is no table; set it as a whole, with --set {parent}=VALUE")


def _check_new_key(
    document: dict[str, Any], table: dict[str, Any], override: Override, depth: int, source: str
) -> None:
    """Refuse `override.path[depth]`, a name that `table` lacks, if it is probably a mistake."""
    path = override.path
    name = path[depth]
    if override.is_forced:
        return
    if depth == 0:
        config = document.get("config")
        if isinstance(config, dict) and name in config:
            raise ValueError(f"write --set config.{override.key}={override.text}")
        return

    is_config_key = path[0] == "config"
    is_role_name = path[0] == "roles" and depth == 1
    if is_config_key or is_role_name:
        present = f"it has {join_names(list(table), _MAX_LISTED_KEYS)}; " if table else ""
        raise ValueError(
            f"{source} has no {_join_key(path[: depth + 1])}{suggest_name(name, table)}; "
            f"{present}to add it, write --set +{override.key}={override.text}"
        )


def _parse_value(override: Override, old_value: object) -> object:
    """Return the value that replaces `old_value`, which is None for a new key."""
    path = override.path
    text = override.text
    is_global_variable = path[0] == "global_env" and len(path) == 2
    is_role_variable = path[0] == "roles" and len(path) == 4 and path[2] == "env"
    if is_global_variable or is_role_variable:
        return text  # An environment variable is always a string.
    if override.is_forced or old_value is None:
        return _guess_value(text)
    try:
        return _parse_with_type_of(text, old_value)
    except ValueError as error:
        if path[0] != "config":
            # Some keys of a job accept several types. So guess the type, and leave the check to
            # `job_toml.py`.
            return _guess_value(text)
        raise ValueError(
            f"{error}, as the file's {format_value(old_value)} is; "
            f"to change the type, write --set +{override.key}={text}"
        ) from None


def _parse_with_type_of(text: str, example: object) -> object:
    """Parse `text` as a value of the type of `example`. Raise `ValueError`."""
    if isinstance(example, str):
        return _remove_quotes(text)
    if isinstance(example, bool):
        word = text.strip().lower()
        if word not in BOOL_BY_WORD:
            raise ValueError("must be true or false")
        return BOOL_BY_WORD[word]
    if isinstance(example, list):
        return _parse_list(text, example)

    value = _guess_value(text)
    if isinstance(example, int):
        if isinstance(value, float) and value.is_integer():  # Accept a count such as 1e4.
            # Convert through `Decimal`, since `int(1e23)` gives 99999999999999991611392.
            return int(Decimal(repr(value)))
        if type(value) is not int:
            raise ValueError("must be a whole number")
    elif isinstance(example, float):
        if not isinstance(value, int | float) or isinstance(value, bool):
            raise ValueError("must be a number")
        return float(value)
    elif type(value) is not type(example):
        raise ValueError("must be a table" if isinstance(example, dict) else "must be a time")
    return value


def _parse_list(text: str, example: list[object]) -> list[object]:
    """Parse `[a, b]` or `a,b`. If the items of `example` have one type, the new ones get it."""
    inner = text.strip()
    if inner.startswith("[") and inner.endswith("]"):
        inner = inner[1:-1]
    if re.search(r"""[][{}"']""", inner):
        # With quotes or nested brackets, an item may contain a comma. So let the TOML parser split
        # the list.
        items = _parse_toml_value(f"[{inner}]")
        if not isinstance(items, list):
            raise ValueError("must be a list")
        words = [format_value(item) for item in items]
    else:
        words = [word.strip() for word in inner.split(",") if word.strip()]

    if len({type(item) for item in example}) != 1:
        return [_guess_value(word) for word in words]
    try:
        return [_parse_with_type_of(word, example[0]) for word in words]
    except ValueError as error:
        raise ValueError(f"must be a list, and each item {error}") from None


def _guess_value(text: str) -> object:
    """Return `text` as a truth value, a number or a value of TOML if it is one, or else as text."""
    word = text.strip()
    if word.lower() in ("true", "false"):
        return word.lower() == "true"
    # Try Python's number parsers first. They accept ".5" and "007", which TOML refuses.
    for number_type in (int, float):
        with suppress(ValueError):
            return number_type(word)
    value = _parse_toml_value(word)
    if value is not None:
        return value
    if word.startswith("[") and word.endswith("]"):
        return _parse_list(word, [])
    return text


def _remove_quotes(text: str) -> str:
    """Return `text` without the quotes around it, if the shell has left any."""
    value = _parse_toml_value(text) if text.endswith(("'", '"')) else None
    return value if isinstance(value, str) else text


def _parse_toml_value(text: str) -> object:
    """Return the value that `text` is in TOML, or None if it is none."""
    try:
        # Parse the text inside a list. A "#" then comments out the closing bracket and causes an
        # error, instead of silently cutting off the rest of the value.
        values = parse_toml(f"values = [{text}]", "")["values"]
    except ConfigError:
        return None
    return values[0] if len(values) == 1 else None


def _join_key(path: Sequence[str]) -> str:
    return ".".join(map(format_key, path))
