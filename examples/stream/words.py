"""Count the most frequent words in the docstrings of Python's standard library.

Run it as `python examples/stream/words.py [--local]`.
"""

import ast
import re
import sys
import sysconfig
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from runtime import Environment, LocalEnvironment, Packet


def docstrings(path: Path) -> Iterator[str]:
    """Yield the docstrings of a Python file. The pipeline's stage is named after this function."""
    for node in ast.walk(ast.parse(path.read_bytes())):
        if isinstance(node, ast.Module | ast.ClassDef | ast.FunctionDef):
            yield ast.get_docstring(node) or ""


class Vocabulary:
    """A service that numbers words, so that all replicas get the same number for a word."""

    def __init__(self) -> None:
        self.numbers: dict[str, int] = {}

    def process(self, words: list[str]) -> list[int]:
        return [self.numbers.setdefault(word, len(self.numbers)) for word in words]

    def words(self) -> list[str]:
        return list(self.numbers)


class Tokenize:
    """A stage that turns a text into the numbers of its words of six letters or more."""

    def execute(self, text: str) -> list[int]:
        words = re.findall(r"[a-z]{6,}", text.lower())
        return self.ctx.call_service("vocabulary", words)


class Count:
    """A stage whose replicas each count their own tokens, and send the counts at the end."""

    def open(self) -> None:
        self.counts = Counter[int]()

    def execute(self, token: int) -> None:
        self.counts[token] += 1

    def close(self) -> None:
        words = self.ctx.call_service("vocabulary", method="words")
        for token, count in self.counts.items():
            self.ctx.send_packet(Packet((count, words[token])))


if __name__ == "__main__":
    environment_class = LocalEnvironment if "--local" in sys.argv else Environment
    env = environment_class("words")
    # The vocabulary gets no restarts, since a new one would give the words other numbers.
    env.register_service("vocabulary", Vocabulary)
    paths = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
    counts = (
        env.from_collection(paths)
        .flat_map(docstrings, parallelism=2, on_error="dead_letter")
        .filter(bool)
        .flat_map(Tokenize, parallelism=2)
        .key_by(int)
        .flat_map(Count, parallelism=2)
        .options(replay=True)  # a replica that is killed counts again
        .collect()
    )
    result = env.submit()
    for count, word in sorted(counts, reverse=True)[:10]:
        print(f"{count:6} {word}")
    words = result.counts["Count"]["in"]
    files = result.counts["docstrings"]["in"]
    print(f"{words:,} words of {files} files; {len(result.dead_letters)} were unreadable")
