"""Resume a map over a dataset class whose rows repeat, or share a document."""

from dataclasses import dataclass

import pytest

from runtime import MisuseError
from runtime.datasets.to_files import stored_rows
from runtime.datasets.to_files.checksum import digest_input
from tests.unit.datasets.to_files.finishing import finish_all


@dataclass
class Question:
    document: dict
    number: int


LAYOUTS = {
    "repeated": (lambda document, _: document, lambda row: row),
    "tuple": (lambda document, number: (document, number), lambda row: row[0]),
    "dict": (lambda document, number: {"on": document, "n": number}, lambda row: row["on"]),
    "dataclass": (Question, lambda row: row.document),
}


class Questions:
    """A dataset about one document, which the first read splits into words."""

    def __init__(self, layout, text, count):
        make_row, self._find_document = LAYOUTS[layout]
        document = {"text": text}
        self.rows = [make_row(document, number) for number in range(count)]

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, number):
        document = self._find_document(self.rows[number])
        return document.setdefault("words", document["text"].split())


@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_read_may_edit_what_rows_share_but_the_user_may_not(tmp_path, layout):
    for count in (1, 5, 9):
        finish_all(tmp_path, Questions(layout, "a b", count))
    with pytest.raises(MisuseError, match="several inputs were edited"):
        finish_all(tmp_path, Questions(layout, "a c", 9))


def test_a_shared_document_is_digested_once(tmp_path, monkeypatch):
    digested = []

    def note_and_digest(position, value):
        digested.append(value)
        return digest_input(position, value)

    monkeypatch.setattr(stored_rows, "digest_input", note_and_digest)
    finish_all(tmp_path, Questions("tuple", "a b", 9))
    assert len(digested) == 1
