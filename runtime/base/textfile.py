"""Reads the text files that users bring, as editors, Windows and spreadsheets save them."""

from __future__ import annotations

import json
import re
from typing import Any

from runtime.errors import ConfigError

_LARGEST_MIB = 16
_TOML_HINTS = {
    r"\xa0": "replace the no-break space by a plain one",
    r"[“”„‘’]": "write straight quotes",
    r'^".*=.*"[,;\t]*$|[,;]$': "a spreadsheet may have added quotes or separators; save it from a text editor",
    r"\b(True|False|TRUE|FALSE)\b": "write true and false in lower case",
    r"\\": "text with backslashes goes in single quotes",
    r"^[\w.-]+\s*:": "write key = value",
    r"=\s*\d+,\d": "numbers have a decimal point and no comma",
    r"=\s*(?!true|false)[A-Za-z/.~]": "text goes in quotes",
    r"^[^=\[]+$": "comments begin with #",
}


def read_text(path: str) -> str:
    """The file's text with line feeds. Raises `OSError`, and `ConfigError` for what is no text."""
    with open(path, "rb") as file:
        data = file.read((_LARGEST_MIB << 20) + 1)
    if len(data) > _LARGEST_MIB << 20:
        raise ConfigError(f"{path}: larger than {_LARGEST_MIB} MiB; is it the right file?")
    return decode_text(data, path)


def decode_text(data: bytes, source: str) -> str:
    """UTF-8, -16 or -32, with or without a byte order mark. Comments may be in any encoding."""
    text = data.decode(json.detect_encoding(data), "replace").removesuffix("\x1a")
    if "\0" in text:
        raise ConfigError(
            f"{source}: this is no text file (a workbook, an archive?); save it as UTF-8 text"
        )
    lines = [line.removeprefix("\ufeff") for line in re.split(r"\r*\n|\r", text)]
    if "\ufffd".encode() not in data:
        for number, line in enumerate(lines, 1):
            if "\ufffd" in re.sub(r"""^\s*#.*|\s#[^"']*$""", "", line):
                raise ConfigError(f"{source}:{number}: not UTF-8 text; save the file as UTF-8")
    return "\n".join(lines)


def parse_toml(text: str, source: str) -> dict[str, Any]:
    """Raises `ConfigError` with the wrong line and, for usual slips, what to write instead."""
    import tomllib  # most launches read no TOML

    try:
        return tomllib.loads(text.removeprefix("\ufeff"))
    except tomllib.TOMLDecodeError as error:
        number = re.search(r"at line (\d+)", str(error))
        line = text.split("\n")[int(number[1]) - 1 if number else -1][:120].strip(" ")
        hint = next(
            (f": {hint}" for slip, hint in _TOML_HINTS.items() if re.search(slip, line)), ""
        )
        shown = f" in {line!r}{hint}" if line else ""
        raise ConfigError(f"{source}: this is not TOML: {error}{shown}") from None
