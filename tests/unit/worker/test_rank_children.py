"""A process that has inherited the variables of a rank is told where `runtime.init()` belongs."""

import os

import pytest

from runtime.errors import MisuseError, RendezvousError
from runtime.worker.adopted import children
from runtime.worker.adopted.children import check_for_parent_rank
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


def test_one_child_is_warned_at_once_and_may_join_but_a_second_is_refused(mark_parent, caplog):
    mark_parent(RANK)
    with check_for_parent_rank(RANK):
        assert "a child of rank 0" in caplog.text
        assert "__main__" in caplog.text
        with pytest.raises(MisuseError, match="__main__"), check_for_parent_rank(RANK):
            pass
    with pytest.raises(RendezvousError, match="__main__"), check_for_parent_rank(RANK):
        raise RendezvousError("rank 1 has not called runtime.init()")


def test_a_child_is_refused_where_the_real_rank_0_serves_the_store(mark_parent):
    rank = RANK._replace(store=STORE._replace(is_served=False))
    mark_parent(rank)
    with pytest.raises(MisuseError, match="__main__"), check_for_parent_rank(rank):
        pass


def test_a_rank_of_a_launcher_that_another_rank_has_started_is_no_child(mark_parent, caplog):
    mark_parent(RANK)
    with check_for_parent_rank(RANK._replace(store=STORE._replace(ports=(29501,)))):
        assert not caplog.text
