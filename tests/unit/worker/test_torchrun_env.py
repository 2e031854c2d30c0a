"""A rank is identified from environments as torchrun, srun and mpirun make them."""

from __future__ import annotations

import os

import pytest

from runtime.base import ranks
from runtime.base.mpirun_env import find_mpirun_variables
from runtime.errors import ConfigError, MisuseError
from runtime.worker.torchrun_env import ExternalRank, StoreLocation, find_external_rank

TORCHRUN = {
    "RANK": "3",
    "LOCAL_RANK": "1",
    "WORLD_SIZE": "4",
    "GROUP_RANK": "1",
    "ROLE_NAME": "trainer",
    "ROLE_RANK": "2",
    "TORCHELASTIC_RUN_ID": "run",
    "TORCHELASTIC_RESTART_COUNT": "2",
    "TORCHELASTIC_USE_AGENT_STORE": "True",
    "MASTER_ADDR": "node0",
    "MASTER_PORT": "29500",
}
SRUN = {
    "SLURM_JOB_ID": "77",
    "SLURM_STEP_ID": "0",
    "SLURM_PROCID": "2",
    "SLURM_LOCALID": "0",
    "SLURM_NODEID": "1",
    "SLURM_STEP_NUM_TASKS": "4",
    "SLURM_STEP_NODELIST": "gpu[01-03,07],login",
}
MPIRUN = {
    "OMPI_COMM_WORLD_RANK": "1",
    "OMPI_COMM_WORLD_SIZE": "2",
    "OMPI_COMM_WORLD_LOCAL_RANK": "1",
    "OMPI_COMM_WORLD_LOCAL_SIZE": "2",
    "PMIX_NAMESPACE": "223084545",
}


MPICH = {"PMI_RANK": "3", "PMI_SIZE": "4", "MPI_LOCALRANKID": "1", "MPI_LOCALNRANKS": "2"}
CRAY = {"PALS_APID": "7c1", "PALS_RANKID": "3", "PALS_LOCAL_RANKID": "1", "PALS_LOCAL_SIZE": "2"}
CRAY_PMI = {**CRAY, "PMI_RANK": "3", "PMI_SIZE": "4"}


def found(env: dict[str, str]) -> ExternalRank:
    rank = find_external_rank(env)
    assert rank is not None
    return rank


def test_a_process_in_no_job_is_in_none() -> None:
    assert find_external_rank({"PATH": "/bin"}) is None


def test_empty_or_partial_variables_of_mpirun_make_no_rank() -> None:
    assert find_external_rank(dict.fromkeys({**MPICH, **CRAY}, "")) is None
    assert find_external_rank({"PMI_RANK": "0", "MPI_LOCALRANKID": "0"}) is None


def test_a_task_of_srun_that_has_deleted_slurms_variables_is_no_rank() -> None:
    assert find_external_rank({"PMI_RANK": "1", "PMI_SIZE": "2", "PMI_FD": "9"}) is None
    assert find_mpirun_variables({"PMI_RANK": "1", "PMI_SIZE": "2", "PMI_LOCAL_RANK": "0"})


def test_the_shell_of_a_slurm_allocation_is_no_rank() -> None:
    assert (
        find_external_rank({"SLURM_JOB_ID": "77", "SLURM_PROCID": "0", "SLURM_NTASKS": "4"}) is None
    )


def test_a_batch_script_with_a_step_id_is_no_rank() -> None:
    batch = {"SLURM_PROCID": "0", "SLURM_NTASKS": "4", "SLURM_STEP_ID": "-5"}
    assert find_external_rank(batch) is None
    assert find_external_rank({**SRUN, **batch}) is None  # submitted from inside a step


@pytest.mark.parametrize("port", ["0", "65536"])
def test_a_master_port_that_is_no_port_is_named(port: str) -> None:
    with pytest.raises(ConfigError, match=f"MASTER_PORT={port} "):
        find_external_rank({**SRUN, "MASTER_PORT": port})


def test_a_rank_of_torchrun_has_its_role_its_round_and_the_agents_store() -> None:
    store = StoreLocation(("node0",), (29500,), is_served=True)
    assert found(TORCHRUN) == ExternalRank("torchrun", "run", 3, 4, 1, 2, store, "trainer", "1", 2)


def test_torchrun_without_a_store_of_its_own_leaves_that_to_rank_0() -> None:
    assert not found({**TORCHRUN, "TORCHELASTIC_USE_AGENT_STORE": "False"}).store.is_served


def test_torchrun_inside_of_a_slurm_step_is_torchrun() -> None:
    assert found({**SRUN, **TORCHRUN}).launcher == "torchrun"


def test_mpirun_whose_daemons_srun_started_is_mpirun() -> None:
    assert found({**SRUN, **MPIRUN}).launcher == "mpirun"


def test_ranks_of_srun_look_for_rank_0_on_all_nodes_of_the_step() -> None:
    rank = found(SRUN)
    assert (rank.run_id, rank.rank, rank.world_size, rank.node) == ("77.0", 2, 4, "1")
    assert rank.store.hosts == ("gpu01", "gpu02", "gpu03", "gpu07", "login")


@pytest.mark.parametrize(
    ("nodes", "first"),
    [("a,b", "a"), ("x[7,9]y", "x7y"), ("n[1-2]-ib[3-4],z", "n1-ib3")],
)
def test_the_first_node_of_a_list(nodes: str, first: str) -> None:
    assert found({**SRUN, "SLURM_STEP_NODELIST": nodes}).store.hosts[0] == first


def test_the_ports_follow_from_the_job_and_leave_room_for_others() -> None:
    one, again = found(SRUN).store.ports, found({**SRUN, "SLURM_PROCID": "0"}).store.ports
    other = found({**SRUN, "SLURM_STEP_ID": "1"}).store.ports
    assert one == again != other
    assert len(set(one)) == len(one) > 1
    assert all(20_000 <= port < 30_000 for port in one)


def test_the_same_facts_under_other_names_are_found_too() -> None:
    old = {"SLURM_JOB_ID": "", "SLURM_JOBID": "78", "SLURM_STEP_NODELIST": ""}
    rank = found({**SRUN, **old, "SLURM_JOB_NODELIST": "n[1-2]"})
    assert (rank.run_id, rank.store.hosts) == ("78.0", ("n1", "n2"))
    older = {**MPIRUN, "PMIX_NAMESPACE": "", "OMPI_MCA_ess_base_jobid": "5"}
    assert found(older).run_id == "5"


def test_ranks_of_mpirun_meet_at_the_same_ports_whichever_they_are() -> None:
    ports = [found({**MPIRUN, "OMPI_COMM_WORLD_RANK": rank}).store.ports for rank in "01"]
    assert ports[0] == ports[1] != found({**MPIRUN, "PMIX_NAMESPACE": "7"}).store.ports


def test_a_master_that_is_set_goes_before_what_can_be_derived() -> None:
    store = found({**SRUN, "MASTER_ADDR": "m", "MASTER_PORT": "1234"}).store
    assert store == StoreLocation(("m",), (1234,))


@pytest.mark.parametrize(
    ("env", "option"),
    [
        (MPICH, "-genv MASTER_ADDR <"),
        ({**SRUN, **MPICH}, "-genv MASTER_ADDR <"),  # srun has started its proxies.
        (CRAY_PMI, "--env MASTER_ADDR=<"),
        ({**CRAY, "WORLD_SIZE": "4"}, "--env MASTER_ADDR=<"),
    ],
)
def test_ranks_of_mpich_and_cray_are_known_to_init_and_to_loaders(
    env: dict[str, str], option: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(MisuseError, match=option):
        find_external_rank(env)
    rank = found({**env, "MASTER_ADDR": "m"})
    assert (rank.launcher, rank.rank, rank.world_size, rank.local_rank) == ("mpirun", 3, 4, 1)
    monkeypatch.setattr(os, "environ", env)
    assert (ranks.get_rank(), ranks.get_world_size(), ranks.count_launched_ranks()) == (3, 4, 4)


def test_the_pmi_variables_of_srun_or_of_an_outer_step_do_not_count() -> None:
    rank = found({**SRUN, **CRAY_PMI, "PMI_SIZE": "16"})
    assert (rank.launcher, rank.rank, rank.world_size) == ("srun", 2, 4)


def test_ranks_of_cray_that_lack_a_world_size_are_refused_unless_there_is_only_one() -> None:
    with pytest.raises(ConfigError, match="--env WORLD_SIZE=<number of ranks>"):
        find_external_rank(CRAY)
    assert find_external_rank({**CRAY, "PALS_RANKID": "0", "PALS_LOCAL_SIZE": "1"}) is None


def test_ranks_of_cray_need_no_world_size_once_torch_has_its_group() -> None:
    dist = pytest.importorskip("torch.distributed")
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        assert find_mpirun_variables(CRAY) is None
    finally:
        dist.destroy_process_group()


def test_mpirun_on_one_host_needs_no_master() -> None:
    rank = found(MPIRUN)
    assert (rank.store.hosts, rank.run_id, rank.node) == (("127.0.0.1",), "223084545", "")


@pytest.mark.parametrize("env", [MPIRUN, {**SRUN, "SLURM_STEP_NODELIST": "one"}])
def test_ranks_of_one_host_meet_on_loopback_and_leave_the_master_port_to_the_script(env) -> None:
    first, second = (
        found({**env, "MASTER_ADDR": "one", "MASTER_PORT": port}).store for port in ("7", "8")
    )
    assert (first.hosts, first.is_local) == (("127.0.0.1",), True)
    assert 7 not in first.ports
    assert first.ports != second.ports


MPIRUN_HOST = "77.0;tcp://10.0.0.1,172.17.0.1:4000;tcp6://[fd00::1,fd01::1]:4001"
SEVERAL = {**MPIRUN, "OMPI_COMM_WORLD_SIZE": "4", "OMPI_MCA_orte_hnp_uri": MPIRUN_HOST}


def test_ranks_of_mpirun_meet_on_its_own_host_if_rank_0_is_there() -> None:
    addresses = ("10.0.0.1", "172.17.0.1", "fd00::1", "fd01::1")
    first = {"OMPI_COMM_WORLD_RANK": "0", "OMPI_MCA_orte_local_daemon_uri": MPIRUN_HOST}
    assert found(SEVERAL).store.hosts == found({**SEVERAL, **first}).store.hosts == addresses
    assert found({**SEVERAL, "MASTER_ADDR": "m"}).store.hosts == ("m",)


@pytest.mark.parametrize(
    "change",
    [
        {"OMPI_COMM_WORLD_RANK": "0", "OMPI_MCA_orte_local_daemon_uri": "77.1;tcp://10.0.0.2:3"},
        {"OMPI_MCA_orte_hnp_uri": ""},  # Open MPI 5
        {"OMPI_MCA_orte_hnp_uri": "77.0"},
    ],
)
def test_mpirun_whose_rank_0_is_who_knows_where_says_what_to_add(change: dict[str, str]) -> None:
    with pytest.raises(MisuseError, match=r"-x MASTER_ADDR=<host of rank 0>"):
        find_external_rank({**SEVERAL, **change})


@pytest.mark.parametrize(
    ("change", "said"),
    [
        ({"RANK": "x"}, r"RANK='x' in the environment: must be a whole number from 0"),
        ({"WORLD_SIZE": ""}, "WORLD_SIZE is not set"),
        ({"MASTER_ADDR": ""}, "MASTER_ADDR is not set"),
    ],
)
def test_a_broken_environment_is_named(change: dict[str, str], said: str) -> None:
    with pytest.raises(ConfigError, match=said):
        find_external_rank({**TORCHRUN, **change})


def test_a_step_without_a_list_of_nodes_asks_for_a_master() -> None:
    with pytest.raises(ConfigError, match="set MASTER_ADDR"):
        find_external_rank({**SRUN, "SLURM_STEP_NODELIST": ""})
    with pytest.raises(ConfigError, match="SLURM_STEP_NODELIST 'n\\[x\\]'"):
        find_external_rank({**SRUN, "SLURM_STEP_NODELIST": "n[x]"})
