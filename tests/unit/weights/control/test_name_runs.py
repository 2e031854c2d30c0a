"""Runs stand for exactly the list of workers from which they were made."""

import pytest

from runtime.weights.control.name_runs import expand_runs, includes_worker, shorten_names


@pytest.mark.parametrize(
    ("names", "runs"),
    [
        ("", ""),
        ("t-8 t-9 t-10 t-12", "t-[8-10] t-12"),
        ("t-1 t-0 t-1 t-1", "t-1 t-[0-1] t-1"),
        ("a-0 b-1 my-1-1 my-1-2", "a-0 b-1 my-1-[1-2]"),
        ("t-01 t-2 other", "t-01 t-2 other"),
    ],
)
def test_runs_keep_the_order_and_the_repetitions(names: str, runs: str) -> None:
    shortened = shorten_names(names.split())
    assert shortened == tuple(runs.split())
    assert expand_runs(shortened) == tuple(names.split())
    for worker in ("t-0", "t-7", "t-8", "t-10", "t-11", "t-12", "a-9", "my-1-2", "my-1"):
        assert includes_worker(shortened, worker) == (worker in names.split())
