"""Name the role of an actor after its class and its alias, and find the role by those again.

The actor `Worker_0:1` of the class `Trainer` has a role such as `Trainer.Worker_0_1.7`. The master
adds the number. A role's name is also that of a folder, so it cannot hold every character.
"""

from __future__ import annotations

import re

_MAX_LENGTH = 50
"""This leaves room for the number that the master appends."""


def make_role_name(class_name: str, alias: str | None = None) -> str:
    """Return the name of an actor's role, without its number."""
    text = class_name if alias is None else f"{class_name}.{alias}"
    allowed_text = re.sub(r"[^A-Za-z0-9_.]+", "_", text)
    if not re.match(r"[A-Za-z_]", allowed_text):
        allowed_text = f"_{allowed_text}"
    return allowed_text[:_MAX_LENGTH]


def generalize_role(role: str) -> str:
    """Return the class of an actor's role, and the name of any other role as it is."""
    stem, _, number = role.rpartition(".")
    if not stem or not number.isdecimal():
        return role
    class_name, _, _ = stem.partition(".")
    return class_name


def is_name_of_role(text: str, role: str) -> bool:
    """Return whether a user means `role` by `text`: its name, or its actor's class, alias or both.

    Only the role's name is needed, so this works after the job's end too. Aliases that
    `make_role_name` spells alike cannot be told apart.
    """
    class_name = generalize_role(role)
    if class_name == role:
        return text == role
    stem, _, _ = role.rpartition(".")
    stems = (make_role_name(text), make_role_name(class_name, text))
    return text in (role, f"{role}-0", class_name) or stem in stems
