"""A process that has inherited the variables of a rank is told where `runtime.init()` belongs."""

import os

import pytest

from runtime.errors import MisuseError
from runtime.worker.adopted import children
from runtime.worker.adopted.children import refuse_child_of_rank
from runtime.worker.torchrun_env import ExternalRank, StoreLocation

STORE = StoreLocation(("node0",), (29500,), is_served=True)
RANK = ExternalRank("torchrun", "run", 0, 2, 0, 0, STORE)


@pytest.fixture
def mark_parent(tmp_path, monkeypatch):
    """Provide a function that makes the parent of this process a rank."""
    monkeypatch.setattr(
        children, "find_in_job_dirs", lambda pattern: list(map(str, tmp_path.glob(pattern)))
    )
    return lambda rank: (tmp_path / f"rank.{os.getppid()}").write_text(ascii(rank))


def test_the_child_of_a_rank_is_refused(mark_parent):
    mark_parent(RANK)
    with pytest.raises(MisuseError, match=r"a child of rank 0.*__main__"):
        refuse_child_of_rank(RANK)


def test_a_rank_of_a_launcher_that_another_rank_has_started_is_no_child(mark_parent):
    mark_parent(RANK)
    other_rank = RANK._replace(store=STORE._replace(ports=(29501,)))
    assert refuse_child_of_rank(other_rank) is None
