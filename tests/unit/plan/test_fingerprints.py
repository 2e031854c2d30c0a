"""A random generator that travels as a global is warned of, unless it has a seed."""

import pytest

from runtime.plan.code import fingerprints
from tests.support.by_value import dump, run_script


@pytest.mark.parametrize(
    ("setup", "warning_count"),
    [
        ("source = random.default_rng()", 1),
        ("source = random.RandomState()", 1),
        ("source = random.default_rng(0)", 0),
        ("source = random.RandomState(0)", 0),
        ("source = random.RandomState(); source.seed(0)", 0),
        ("source = random.normal", 0),
    ],
)
def test_only_a_generator_without_a_seed_is_warned_of(caplog, setup, warning_count):
    fingerprints._warn_of_copied_generator.cache_clear()
    script = run_script(f"from numpy import random\n{setup}\ndef draw(): return source")
    dump(script.draw)
    assert caplog.text.count("the global source of draw is a random generator") == warning_count


def test_code_with_constant_slices_is_told_apart() -> None:
    def hash_function(index: str) -> bytes:
        source = f"def shift(rows): return lambda: rows[{index}]"
        return fingerprints._hash_code.__wrapped__(compile(source, "script.py", "exec"))

    indexes = ["1:", "2:", ":1", "1:, 0", "2:, 0"]
    hashes = list(map(hash_function, indexes))
    assert len(set(hashes)) == len(indexes)
    assert list(map(hash_function, indexes)) == hashes
