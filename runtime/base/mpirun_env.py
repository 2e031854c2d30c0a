"""Tell which mpirun has started this process, and in which variables it describes the rank."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import NamedTuple

from runtime.errors import ConfigError


class MpirunVariables(NamedTuple):
    """The names of the variables that one kind of mpirun sets in each rank."""

    rank: str
    size: str
    local_rank: str
    local_size: str
    export_option: str
    """The option with which this mpirun passes a variable to all ranks, up to the value."""


OPEN_MPI = MpirunVariables(
    rank="OMPI_COMM_WORLD_RANK",
    size="OMPI_COMM_WORLD_SIZE",
    local_rank="OMPI_COMM_WORLD_LOCAL_RANK",
    local_size="OMPI_COMM_WORLD_LOCAL_SIZE",
    export_option="mpirun -x {}=",
)
HYDRA = MpirunVariables(
    rank="PMI_RANK",
    size="PMI_SIZE",
    local_rank="MPI_LOCALRANKID",
    local_size="MPI_LOCALNRANKS",
    export_option="mpirun -genv {} ",
)
"""Hydra is the launcher of MPICH and of Intel MPI."""
_PMI = MpirunVariables(
    rank="PMI_RANK",
    size="PMI_SIZE",
    local_rank="PMI_LOCAL_RANK",
    local_size="PMI_LOCAL_SIZE",
    export_option="mpiexec --env {}=",
)
_PALS = _PMI._replace(local_rank="PALS_LOCAL_RANKID", local_size="PALS_LOCAL_SIZE")
"""PALS is Cray's launcher."""


def find_mpirun_variables(env: Mapping[str, str]) -> MpirunVariables | None:
    """Return the variables of the mpirun that has set `env`, or None if none has.

    Raise `ConfigError` if it has started several ranks, and does not say how many.
    """
    if OPEN_MPI.rank in env:
        return OPEN_MPI
    has_pmi_rank = bool(env.get(_PMI.rank) and env.get(_PMI.size))
    if has_pmi_rank and env.get(HYDRA.local_rank):
        return HYDRA
    # Within a Slurm step, leave the decision to Slurm's own variables. srun's plug-ins set the
    # variables of PMI and PALS too, even for the shell of `srun --pty`, and a single script that is
    # run in that shell is not a rank.
    if "SLURM_STEP_NUM_TASKS" in env:
        return None
    # Require one of Cray's own variables. srun sets the rank and the size of PMI too, and its tasks
    # may have deleted Slurm's variables in order to run alone.
    if has_pmi_rank and _PALS.local_rank in env:
        return _PALS
    if has_pmi_rank and (_PMI.local_rank in env or "PALS_RANKID" in env):
        return _PMI
    # Ignore PALS_RANKID in a worker of our launcher, which has RUNTIME_ACTOR. The worker merely
    # inherits the variable if mpiexec has started the launcher.
    if env.get("PALS_RANKID") and "RUNTIME_ACTOR" not in env:
        return _find_variables_of_pals_with_pmix(env)
    return None


def _find_variables_of_pals_with_pmix(env: Mapping[str, str]) -> MpirunVariables | None:
    """Return the variables of PALS where it uses PMIx. It then sets no world size."""
    if "WORLD_SIZE" in env:
        return _PALS._replace(rank="PALS_RANKID", size="WORLD_SIZE")
    may_be_alone = env["PALS_RANKID"] == "0" and env.get(_PALS.local_size, "1") == "1"
    # A program that has formed its process group needs no variables, since torch knows the ranks.
    distributed = sys.modules.get("torch.distributed")
    has_group = distributed and distributed.is_available() and distributed.is_initialized()
    if may_be_alone or has_group:
        return None
    raise ConfigError(
        "Cray's mpiexec has started several ranks, but does not tell them how many: start them "
        f"with `{_PALS.export_option.format('WORLD_SIZE')}<number of ranks> ...`"
    )
