"""What `runtime.init` decides before it talks to anybody."""

from __future__ import annotations

import pytest

import runtime
from runtime.errors import MisuseError

OUTER_NAMES = ("TORCHELASTIC_RUN_ID", "OMPI_COMM_WORLD_RANK", "SLURM_PROCID", "RUNTIME_ACTOR")


@pytest.fixture(autouse=True)
def _outside(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in OUTER_NAMES:
        monkeypatch.delenv(name, raising=False)


def test_without_init_the_error_names_it() -> None:
    with pytest.raises(MisuseError, match=r"call runtime\.init\(\) first"):
        runtime.current_worker()


def test_settings_that_mean_nothing_are_named() -> None:
    with pytest.raises(MisuseError, match=r"timeout=0\): must be a positive number of seconds"):
        runtime.init(timeout=0)
    with pytest.raises(MisuseError, match="transport='tcp'"):
        runtime.init(transport="tcp")  # type: ignore[arg-type]


def test_a_child_of_a_worker_is_no_worker(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RUNTIME_ACTOR", "trainer-1")
    with pytest.raises(
        MisuseError, match=r"started by the worker trainer-1 .*__main__.* `--python "
    ):
        runtime.init()


def test_ranks_of_an_unknown_launcher_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RANK", "1")
    monkeypatch.setenv("WORLD_SIZE", "2")
    runtime.shutdown()  # Without `init`, this does not count as leaving.
    with pytest.raises(MisuseError, match=r"torchrun --nproc-per-node 2 script\.py"):
        runtime.init()
