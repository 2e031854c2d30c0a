"""Brace patterns have the members that bash gives them."""

import pytest

from runtime import DatasetError
from runtime.datasets.files import braces


@pytest.mark.parametrize(
    ("pattern", "members"),
    [
        ("p-{008..011}", "p-008 p-009 p-010 p-011"),
        ("{0..10}", "0 1 2 3 4 5 6 7 8 9 10"),
        ("{10..08}", "10 09 08"),
        ("{b,a}/{1..2}", "b/1 b/2 a/1 a/2"),
        ("x{,.gz}", "x x.gz"),
        ("{a,a}", "a a"),
        ("{a,b{1..2}}", "a b1 b2"),
        ("${HOME}/{a}/{1..x}/{", "${HOME}/{a}/{1..x}/{"),
    ],
)
def test_members_come_in_the_order_of_the_pattern(pattern, members):
    assert braces.expand_braces(pattern) == members.split()


def test_an_endless_pattern_is_refused(monkeypatch):
    monkeypatch.setattr(braces, "_MAX_EXPANDED_PATHS", 100)
    with pytest.raises(DatasetError, match="names more than 100 files"):
        braces.expand_braces("{0..99999999999999}")
