"""The slow tier names tests that exist, so that a renamed test does not slow CI unnoticed."""

from pathlib import Path

from tests.support.tiers import read_slow_tier

ROOT = Path(__file__).parents[2]


def exists(name):
    file, _, case = name.partition("::")
    function, _, _ = case.partition("[")
    return (ROOT / file).exists() and f"def {function}" in (ROOT / file).read_text()


def test_the_slow_tier_names_only_tests_that_exist():
    assert [name for name in read_slow_tier() if not exists(name)] == []
