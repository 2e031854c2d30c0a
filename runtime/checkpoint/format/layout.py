"""Name the files of checkpoints, and format the digest files beside them.

A checkpoint of bytes is one file for each rank (`docs/contributing/checkpoint-format.md`):

    checkpoint-<step>.ckpt             the bytes of rank 0
    checkpoint-<step>.rank<k>.ckpt     the bytes of rank k, if they differ from rank 0's
    ….ckpt.gz  ….ckpt.zst  ….ckpt.lz4  the same, compressed
    <file>.sha256                      the digest of a file, as `sha256sum` writes and checks it

A checkpoint of a state is a folder of parts and a manifest:

    checkpoint-<step>.<token>.parts/rank<k>.bin   the last of several has the step's summary
    checkpoint-<step>.manifest.json

`role_folders.py` adds `.role` and `role=<role>/`, and `claims.py` adds `.job`. All other names
belong to the user.
"""

from __future__ import annotations

import re
from typing import NamedTuple

DIGEST_SUFFIX = ".sha256"
_SUFFIX_BY_COMPRESSION = {None: "", "gzip": ".gz", "zstd": ".zst", "lz4": ".lz4"}

MANIFEST_NAME = re.compile(r"checkpoint-(0|[1-9][0-9]*)\.manifest\.json")
PARTS_FOLDER_NAME = re.compile(r"checkpoint-(0|[1-9][0-9]*)\.[0-9a-f]{12}\.parts")

_COMPRESSION_BY_SUFFIX = {suffix: kind for kind, suffix in _SUFFIX_BY_COMPRESSION.items()}
_FILE_NAME_PATTERN = re.compile(
    r"checkpoint-(?P<step>0|[1-9][0-9]*)(?:\.rank(?P<rank>[1-9][0-9]*))?\.ckpt"
    r"(?P<suffix>|\.gz|\.zst|\.lz4)"
)
_DIGEST_LINE_PATTERN = re.compile(r"(?P<digest>[0-9a-f]{64})  (?P<name>.+)")
_GENERATION_LINE_PATTERN = re.compile(rb"^# generation ([0-9]+)$", re.MULTILINE)
_LIMIT_LINE_PATTERN = re.compile(rb"^# format 2, keep_last_n ([0-9]+|all)$", re.MULTILINE)


class CheckpointFile(NamedTuple):
    """The file with one rank's bytes of one step."""

    step: int
    rank: int = 0
    compression: str | None = None

    @property
    def name(self) -> str:
        rank = f".rank{self.rank}" if self.rank else ""
        return f"checkpoint-{self.step}{rank}.ckpt{_SUFFIX_BY_COMPRESSION[self.compression]}"

    @property
    def digest_name(self) -> str:
        return self.name + DIGEST_SUFFIX


def parse_file_name(name: str) -> CheckpointFile | None:
    """Return the checkpoint file of this name, or None if the name is not that of one."""
    match = _FILE_NAME_PATTERN.fullmatch(name)
    if match is None:
        return None
    return CheckpointFile(
        step=int(match["step"]),
        rank=int(match["rank"] or 0),
        compression=_COMPRESSION_BY_SUFFIX[match["suffix"]],
    )


class SaveRecord(NamedTuple):
    """What a digest file says about the save of its file (`retention.py`)."""

    generation: int | None
    has_limit: bool
    """False in format 1, which records no `keep_last_n`."""
    keep_last_n: int | None


def format_digest_file(name: str, digests: tuple[str, ...], record: SaveRecord) -> bytes:
    """Return the content of a digest file. It lists two digests while its file is being replaced.

    The other lines are comments for `sha256sum`. The generation is left out while it is 0.
    """
    lines = [f"{digest}  {name}\n" for digest in digests]
    if record.has_limit:
        lines.append(f"# format 2, keep_last_n {record.keep_last_n or 'all'}\n")
    if record.generation:
        lines.append(f"# generation {record.generation}\n")
    return "".join(lines).encode()


def read_save_record(text: bytes) -> SaveRecord:
    """Parse the comments of a digest file."""
    generation_line = _GENERATION_LINE_PATTERN.search(text)
    generation = int(generation_line[1]) if generation_line else None
    limit_line = _LIMIT_LINE_PATTERN.search(text)
    if limit_line is None:
        return SaveRecord(generation, has_limit=False, keep_last_n=None)
    keep_last_n = None if limit_line[1] == b"all" else int(limit_line[1])
    return SaveRecord(generation or 0, has_limit=True, keep_last_n=keep_last_n)


def read_digests(name: str, text: bytes) -> tuple[str, ...]:
    """Return the digests that the text of a digest file allows for the file `name`."""
    digests = []
    for line in text.decode("utf-8", "replace").splitlines():
        match = _DIGEST_LINE_PATTERN.fullmatch(line)
        if match is not None and match["name"] == name:
            digests.append(match["digest"])
    return tuple(digests)


def name_manifest(step: int) -> str:
    """Return the name of the manifest of a step."""
    return f"checkpoint-{step}.manifest.json"


def name_parts_folder(step: int, token: str) -> str:
    """Return the name of the folder of one save. `token` tells it from other saves of the step."""
    return f"checkpoint-{step}.{token}.parts"


def name_part(rank: int) -> str:
    """Return the name of the file that one rank writes in a folder of parts."""
    return f"rank{rank}.bin"
