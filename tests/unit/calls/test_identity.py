"""Which rank a process outside of a job is, by its variables and by torch's process group."""

from types import SimpleNamespace

import pytest

from runtime.calls import identity

SRUN = {"SLURM_PROCID": "0", "SLURM_STEP_NUM_TASKS": "2"}


@pytest.mark.parametrize(
    ("variables", "group_size", "expected"),
    [
        pytest.param({}, None, (0, 1, False), id="alone"),
        pytest.param({}, 2, (0, 2, True), id="spawn"),
        pytest.param({"WORLD_SIZE": "2"}, 2, (0, 2, True), id="lightning"),
        pytest.param({"WORLD_SIZE": "2", "SLURM_PROCID": "0"}, 2, (0, 2, True), id="in sbatch"),
        pytest.param(SRUN, 2, (0, 2, False), id="srun"),
        pytest.param(SRUN, 16, (0, 16, True), id="spawn under srun"),
        pytest.param({"RANK": "0", "WORLD_SIZE": "1"}, 2, (0, 1, False), id="torchrun"),
    ],
)
def test_the_first_rank(monkeypatch, variables, group_size, expected):
    for name in ("RANK", "WORLD_SIZE", *SRUN):
        monkeypatch.delenv(name, raising=False)
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    group = group_size and SimpleNamespace(get_rank=lambda: 0, get_world_size=lambda: group_size)
    monkeypatch.setattr(identity, "get_torch_distributed", lambda: group)
    assert identity.identify_rank() == expected


@pytest.mark.parametrize(
    ("rank", "size", "expected"), [(1, 2, True), (0, 2, False), (1, 4, False), (None, None, False)]
)
def test_a_process_group_is_as_launched_if_rank_and_size_agree(monkeypatch, rank, size, expected):
    monkeypatch.setenv("RANK", "1")
    monkeypatch.setenv("WORLD_SIZE", "2")
    group = size and SimpleNamespace(get_rank=lambda: rank, get_world_size=lambda: size)
    monkeypatch.setattr(identity, "get_torch_distributed", lambda: group)
    assert identity.is_process_group_as_launched() is expected
