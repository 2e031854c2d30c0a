"""Lists of workers are folded into ranges."""

import pytest

from runtime.base.phrases import fold_names


@pytest.mark.parametrize(
    ("names", "text"),
    [
        ([], ""),
        (["trainer-5", "trainer-5"], "trainer-5"),
        ([f"trainer-{rank}" for rank in range(16) if rank != 5], "trainer-[0-4,6-15]"),
        (["b-2", "driver", "a-b-1", "b-0", "b-07"], "a-b-1, b-[0,2], b-07, driver"),
    ],
)
def test_names_are_folded(names: list[str], text: str) -> None:
    assert fold_names(names) == text


def test_workers_beyond_the_limit_are_counted() -> None:
    names = ["a-0", "a-1", "a-3", "a-5", "a-6", "b-0", "driver"]
    assert fold_names(names, limit=2) == "a-[0-1,3] and 4 more"
    assert fold_names(names, limit=5) == "a-[0-1,3,5-6], b-0, driver"
