"""Lists of workers are folded into ranges, and numbers get their units."""

import pytest

from runtime.base.text.phrases import fold_names, format_count, format_size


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
    assert fold_names(names, max_ranges=2) == "a-[0-1,3] and 4 more"
    assert fold_names(names, max_ranges=5) == "a-[0-1,3,5-6], b-0, driver"


def test_counts_and_sizes_get_their_units() -> None:
    assert [format_count(count, "rank") for count in (0, 1)] == ["0 ranks", "1 rank"]
    assert [format_size(size) for size in (2**30 - 1, 3 * 2**29)] == ["1023 MiB", "1.5 GiB"]
