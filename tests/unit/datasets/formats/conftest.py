"""Reads files through the formats alone, without a registry or a cache."""

import json
from io import BytesIO
from itertools import pairwise

import pytest

from runtime.datasets import formats


@pytest.fixture
def read():
    """Return a function that gives the samples of a file's bytes."""

    def read(data, name, format=None, **options):
        format = formats.check_options(format or name.split(".")[1], options)
        how = dict(options)
        copies = []

        def create_copy():
            copies.append(BytesIO())
            return copies[0]

        marks = list(formats.scan(format, BytesIO(data), name, how, create_copy))
        how = json.loads(json.dumps(how))
        formats.reconcile([name], [how])
        if copies:
            (copy,) = copies
            data = copy.getvalue()
        else:
            # A rescan must find the same marks from a part of the file alone.
            start, *later = marks[len(marks) // 2 :]
            part = BytesIO(bytes(start) + data[start : marks[-1]])
            assert list(formats.rescan(format, part, name, how, start)) == later

        decode = formats.make_decoder(format, how)
        return [decode(data[start:end]) for start, end in pairwise(marks)]

    return read
