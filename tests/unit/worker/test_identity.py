"""What a worker knows of itself: its place in the job, and the variables that it has changed."""

from dataclasses import replace

import pytest
import torch.distributed as dist

from runtime.errors import MisuseError
from runtime.job import Entry
from runtime.worker import identity
from tests.support.worker_process import worker_spec


@pytest.fixture
def worker(tmp_path, monkeypatch):
    worker = identity.Worker(worker_spec(tmp_path, Entry("script", "train.py")))
    monkeypatch.setattr(identity, "_current_worker", worker)
    return worker


def test_a_variable_that_is_kept_here_counts_only_when_it_changes_again(worker, monkeypatch):
    monkeypatch.setenv("OF_THE_RUNTIME", "first")
    monkeypatch.setenv("OF_THE_PROGRAM", "mine")
    assert identity.find_changed_variables()["OF_THE_RUNTIME"] == "first"

    identity.keep_variables_here(["OF_THE_RUNTIME"])
    changes = identity.find_changed_variables()
    assert "OF_THE_RUNTIME" not in changes
    assert changes["OF_THE_PROGRAM"] == "mine"

    monkeypatch.setenv("OF_THE_RUNTIME", "second")
    assert identity.find_changed_variables()["OF_THE_RUNTIME"] == "second"


def test_a_worker_shows_its_place_in_the_job(worker):
    place = "trainer-0 (rank 0 of 1, local rank 0 of 1 on here, restart 0) of job 'demo' (j1)"
    assert repr(worker) == f"<Worker {place}>"


def test_a_field_that_the_worker_lacks_leads_to_its_holder(worker):
    with pytest.raises(AttributeError, match=r"write \.actor_info\.rank"):
        _ = worker.rank
    with pytest.raises(AttributeError, match=r"write \.job_info\.user_config"):
        _ = worker.user_config
    assert not hasattr(worker, "other")


@pytest.mark.parametrize("has_process_group", [False, True])
def test_one_rank_agrees_with_itself_to_stop(worker, has_process_group, request):
    if has_process_group:
        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
        request.addfinalizer(dist.destroy_process_group)
    assert worker.agree_to_stop() is False
    worker._stop_request.is_requested = True
    assert worker.agree_to_stop() is True


def test_several_ranks_need_a_process_group_to_agree(tmp_path):
    spec = worker_spec(tmp_path, Entry("script", "train.py"))
    worker = identity.Worker(replace(spec, info=replace(spec.info, world_size=2)))
    with pytest.raises(MisuseError, match="init_process_group"):
        worker.agree_to_stop()
