"""Read the text files that users bring: UTF-8, with any line ends."""

from __future__ import annotations

import re

from runtime.errors import ConfigError

_MAX_FILE_SIZE_MIB = 16
_BYTE_ORDER_MARK = "\ufeff"


def read_text(path: str) -> str:
    """Return a file's text, with line feeds as line ends.

    Raise `OSError` if it cannot be read, and `ConfigError` if it is no text or is too large.
    """
    max_bytes = _MAX_FILE_SIZE_MIB << 20
    with open(path, "rb") as file:
        data = file.read(max_bytes + 1)
    if len(data) > max_bytes:
        raise ConfigError(f"{path}: larger than {_MAX_FILE_SIZE_MIB} MiB; is it the right file?")
    return decode_text(data, path)


def decode_text(data: bytes, source: str) -> str:
    """Decode UTF-8, with or without a byte order mark. `source` names the file in an error."""
    try:
        text = data.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise ConfigError(f"{source}:{line}: not UTF-8 text; save the file as UTF-8") from None
    if "\0" in text:
        raise ConfigError(
            f"{source}: this is no text file (a workbook, an archive?); save it as UTF-8 text"
        )
    # Files that were joined with `cat` have a byte order mark in front of later lines, too.
    lines = [line.removeprefix(_BYTE_ORDER_MARK) for line in re.split(r"\r*\n|\r", text)]
    return "\n".join(lines)
