"""A file's digest does not depend on how its scan reads it."""

import io
import random

from xxhash import xxh3_64_hexdigest

from runtime.datasets.files.digesting import DigestingFile


def test_any_reads_and_seeks_give_the_digest_of_the_whole_file():
    for seed in range(100):
        chance = random.Random(seed)
        data = chance.randbytes(chance.randrange(1000))
        digesting = DigestingFile(io.BytesIO(data))
        reader = io.BufferedReader(digesting, 64)
        for _ in range(chance.randrange(20)):
            start = reader.seek(chance.choice([0, reader.tell(), chance.randint(0, len(data))]))
            size = chance.randrange(200)
            assert reader.read(size) == data[start : start + size]
        assert digesting.finish_digest() == xxh3_64_hexdigest(data), seed
