"""A process finds its rank in the variables of whichever launcher has started it."""

import pytest

from runtime.base.ranks import get_rank
from runtime.errors import ConfigError


@pytest.mark.parametrize(
    ("env", "rank"),
    [({}, 0), ({"SLURM_PROCID": "2"}, 2), ({"OMPI_COMM_WORLD_RANK": "3", "SLURM_PROCID": "0"}, 3)],
)
def test_the_own_rank_is_what_the_launcher_says(
    env: dict[str, str], rank: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("RANK", "OMPI_COMM_WORLD_RANK", "SLURM_PROCID"):
        monkeypatch.delenv(name, raising=False)
    for name, value in env.items():
        monkeypatch.setenv(name, value)
    assert get_rank() == rank
    monkeypatch.setenv("RANK", "5")
    assert get_rank() == 5
    monkeypatch.setenv("RANK", "five")
    with pytest.raises(ConfigError, match="RANK='five'"):
        get_rank()
