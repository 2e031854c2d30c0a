"""The names of checkpoint files, and the text of the digest files beside them.

One save of one rank is one file that holds exactly the bytes (`docs/checkpoint-format.md`):

    checkpoint-<step>.ckpt             rank 0
    checkpoint-<step>.rank<k>.ckpt     rank k, where its bytes are not rank 0's
    ….ckpt.gz  ….ckpt.zst  ….ckpt.lz4  compressed
    <file>.sha256                      its digest, as `sha256sum` writes and checks it
    .role                              the role that saves here
    role=<role>/                       checkpoints of another role of its job

One save of a state is a folder and its manifest:

    checkpoint-<step>.<token>.parts/rank<k>.bin
    checkpoint-<step>.manifest.json

Only what these rules give is ours; every other name in the folder belongs to somebody else. How the
files are written, and in which order, is decided by `series.py` and `store.py`.
"""

from __future__ import annotations

import re
from typing import NamedTuple

DIGEST_SUFFIX = ".sha256"
SUFFIX_OF = {None: "", "gzip": ".gz", "zstd": ".zst", "lz4": ".lz4"}
"""What a compression adds to a file's name."""

MANIFEST = re.compile(r"checkpoint-(0|[1-9][0-9]*)\.manifest\.json")
PARTS = re.compile(r"checkpoint-(0|[1-9][0-9]*)\.[0-9a-f]{12}\.parts")

_COMPRESSION_OF = {suffix: kind for kind, suffix in SUFFIX_OF.items()}
_NAME = re.compile(
    r"checkpoint-(?P<step>0|[1-9][0-9]*)(?:\.rank(?P<rank>[1-9][0-9]*))?\.ckpt"
    r"(?P<suffix>|\.gz|\.zst|\.lz4)"
)
_DIGEST_LINE = re.compile(r"(?P<digest>[0-9a-f]{64})  (?P<name>.+)")
_GENERATION_LINE = re.compile(rb"^# generation ([0-9]+)$", re.MULTILINE)


class CheckpointFile(NamedTuple):
    """One checkpoint file: whose bytes of which step, and how they are stored."""

    step: int
    rank: int = 0
    compression: str | None = None

    @property
    def name(self) -> str:
        rank = f".rank{self.rank}" if self.rank else ""
        return f"checkpoint-{self.step}{rank}.ckpt{SUFFIX_OF[self.compression]}"

    @property
    def digest_name(self) -> str:
        return self.name + DIGEST_SUFFIX


def parse_file_name(name: str) -> CheckpointFile | None:
    """The piece that a file of this name holds; None for names that are not ours."""
    found = _NAME.fullmatch(name)
    if found is None:
        return None
    return CheckpointFile(
        step=int(found["step"]),
        rank=int(found["rank"] or 0),
        compression=_COMPRESSION_OF[found["suffix"]],
    )


def format_digest_file(name: str, digests: tuple[str, ...], generation: int = 0) -> bytes:
    """Return the content of a digest file. While a file is replaced, either of two digests is right.

    The generation (`retention.py`) is a comment for `sha256sum`, and is left out while it is 0.
    """
    lines = [f"{digest}  {name}\n" for digest in digests]
    if generation:
        lines.append(f"# generation {generation}\n")
    return "".join(lines).encode()


def read_generation(text: bytes) -> int | None:
    """Return the generation that a digest file records, if any."""
    found = _GENERATION_LINE.search(text)
    return int(found[1]) if found else None


def read_digests(name: str, text: bytes) -> tuple[str, ...]:
    """The digests that a digest file allows for the file `name`; none if its text is not of ours."""
    lines = text.decode("utf-8", "replace").splitlines()
    found = [_DIGEST_LINE.fullmatch(line) for line in lines]
    return tuple(line["digest"] for line in found if line is not None and line["name"] == name)


def name_manifest(step: int) -> str:
    return f"checkpoint-{step}.manifest.json"


def name_parts_folder(step: int, token: str) -> str:
    return f"checkpoint-{step}.{token}.parts"


def name_part(rank: int) -> str:
    return f"rank{rank}.bin"
