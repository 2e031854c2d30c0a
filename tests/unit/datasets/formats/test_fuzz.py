"""Seeded random files, whole and damaged, against the readers of the standard library."""

import csv
import io
import json
import random
from contextlib import suppress

import pytest

from runtime import DatasetError
from runtime.datasets.formats import json_stream

SCALARS = [0, -12345678901234567890, 1.5e-300, float("-inf"), True, None, "", 'ü😀"\\],\n' * 4]


def make_value(rng, depth=2):
    kind = rng.randrange(3) if depth else 0
    if kind == 0:
        return rng.choice(SCALARS)
    items = [make_value(rng, depth - 1) for _ in range(rng.randrange(4))]
    return items if kind == 1 else {f"k{n}": item for n, item in enumerate(items)}


def damage(rng, text):
    place = rng.randrange(len(text))
    inserted = rng.choice(["", "", *'[]{},:"\\e1\n'])
    rest = text[place + rng.randrange(2) :] if rng.random() < 0.8 else ""
    return text[:place] + inserted + rest


@pytest.mark.parametrize("field", [None, "data"])
def test_json_equals_json_loads_wherever_the_buffer_ends(read, monkeypatch, field):
    rng = random.Random(1)
    options = {"field": field} if field else {"lines": False}
    for _ in range(600):
        monkeypatch.setattr(json_stream, "_CHUNK_CHARACTERS", rng.randint(1, 40))
        rows = [make_value(rng) for _ in range(rng.randrange(5))]
        document = {"before": make_value(rng), field: rows, "after": 1} if field else rows
        text = json.dumps(document, indent=rng.choice([None, 1]), ensure_ascii=rng.random() < 0.5)
        if rng.random() < 0.6:
            text = text[0] + damage(rng, text[1:])
        options["encoding"] = rng.choice(["utf-8", "utf-8-sig", "utf-16"])
        data = text.encode(options["encoding"])

        try:
            expected = json.loads(text)[field] if field else json.loads(text)
        except (ValueError, KeyError):
            with pytest.raises(DatasetError):
                read(data, "a.json", **options)
        else:
            assert read(data, "a.json", **options) == expected, text


def test_tsv_gives_its_rows_or_an_error(read):
    rng = random.Random(2)
    for _ in range(300):
        cells = ["x" + "".join(rng.choices('a "', k=2)) for _ in range(4)]
        rows = [
            {"n": str(n), "text": rng.choice([cell, cell[::-1]])} for n, cell in enumerate(cells)
        ]
        unquoted = "n\ttext\n" + "".join(f"{row['n']}\t{row['text']}\n" for row in rows)
        assert read(unquoted.encode(), "a.tsv", quoting=False) == rows

        with suppress(DatasetError):
            assert len(read(unquoted.encode(), "a.tsv")) == len(rows)

        rows[0]["text"] += "".join(rng.choices("\t\r\nb", k=3))
        quoted = io.StringIO()
        writer = csv.DictWriter(quoted, ["n", "text"], delimiter="\t")
        writer.writeheader()
        writer.writerows(rows)
        assert read(quoted.getvalue().encode(), "a.tsv", quoting=True) == rows
