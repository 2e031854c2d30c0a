"""Read the text files that users bring, as editors, Windows and spreadsheets save them."""

from __future__ import annotations

import json
import re

from runtime.errors import ConfigError

_MAX_FILE_SIZE_MIB = 16
_BYTE_ORDER_MARK = "\ufeff"
_REPLACEMENT_CHARACTER = "\ufffd"
_DOS_END_OF_FILE = "\x1a"
_COMMENT_PATTERN = r"""^\s*#.*|\s#[^"']*$"""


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
    """Decode UTF-8, -16 or -32, with or without a byte order mark.

    Comments may be in any encoding. `source` names the file in a `ConfigError`.
    """
    text = data.decode(json.detect_encoding(data), "replace").removesuffix(_DOS_END_OF_FILE)
    if "\0" in text:
        raise ConfigError(
            f"{source}: this is no text file (a workbook, an archive?); save it as UTF-8 text"
        )
    # Files that were joined with `cat` have a byte order mark in front of later lines, too.
    lines = [line.removeprefix(_BYTE_ORDER_MARK) for line in re.split(r"\r*\n|\r", text)]

    # Report undecodable bytes, which decoding has turned into replacement characters. Skip this
    # check if the file itself contains that character, since the two cannot be told apart.
    if _REPLACEMENT_CHARACTER.encode() not in data:
        for number, line in enumerate(lines, 1):
            if _REPLACEMENT_CHARACTER in re.sub(_COMMENT_PATTERN, "", line):
                raise ConfigError(f"{source}:{number}: not UTF-8 text; save the file as UTF-8")
    return "\n".join(lines)
