"""The GPUs of a Slurm job, from what `scontrol` says to the hosts and their `srun` commands."""

from __future__ import annotations

from dataclasses import replace

import pytest

from runtime.config import Config
from runtime.errors import ConfigError
from runtime.job import Entry
from runtime.launcher import slurm, slurm_gpus
from runtime.launcher.command_line.options import LaunchOptions
from runtime.launcher.connections.remote_shell import build_remote_argv
from runtime.launcher.host_selection import choose_hosts
from runtime.launcher.prepare import build_dial_settings
from runtime.plan.plan import Facts, Host, LaunchKind

RUN = LaunchOptions(entry=Entry("script", "train.py"))
SALLOC = {"SLURM_JOB_ID": "7", "SLURM_JOB_NODELIST": "n[1-3]"}
BATCH = {**SALLOC, "SLURMD_NODENAME": "n1", "SLURM_GPUS_ON_NODE": "2"}
UNEQUAL = (
    "JobId=7 NumNodes=3 JOB_GRES=gpu:8 "
    "  Nodes=n[1-2] CPU_IDs=0-1 Mem=0 GRES=gpu:2(IDX:0-1) "
    "  Nodes=n3 CPU_IDs=0 Mem=0 GRES=gpu:4(IDX:0-3) MinCPUsNode=1"
)


def make_facts(env: dict[str, str], slurm_job: str = UNEQUAL, version: str = "24.11.5") -> Facts:
    known = {"env": env, "slurm_job": slurm_job, "slurm_version": version}
    return Facts("job", launch_kind=LaunchKind.ALLOCATION, own_names=("n1",), **known)


def describe_job(counts: list[int]) -> str:
    nodes = [
        f" Nodes=n{number} CPU_IDs=0 Mem=0 GRES=gpu:{count}(IDX:0) "
        for number, count in enumerate(counts, start=1)
    ]
    return "JobId=7" + "".join(nodes)


def list_slots(facts: Facts, options: LaunchOptions = RUN) -> list[int | None]:
    return [host.slots for host in choose_hosts(options, facts)]


def list_gpu_options(facts: Facts, name: str, options: LaunchOptions = RUN) -> list[str]:
    settings = build_dial_settings(options, choose_hosts(options, facts), facts, Config())
    argv = build_remote_argv(Host(name, local=False), settings, "true", 1.0)
    return [word for word in argv if word.startswith(("--gpus", "--gres", "--exclude"))]


@pytest.mark.parametrize(
    ("resources", "count"),
    [
        ("gpu:8(IDX:0-7)", 8),
        ("gpu:a100:2(IDX:0,3)", 2),
        ("gpu:2080:4(IDX:0-3)", 4),
        ("gpu:1g.10gb:3(IDX:4-6)", 3),
        ("gpu:a100:1(IDX:0),gpu:h100:2(IDX:1-2)", 3),
        ("nic:1(IDX:0),gpu:2(IDX:0-1),gpumem(CNT:80)", 2),
        ("gpu(CNT:2)", 2),
        ("gpu:a100(CNT:2)", 2),
        ("", None),
    ],
)
def test_a_node_has_a_slot_for_each_gpu_of_any_type(resources: str, count: int | None) -> None:
    slurm_job = f"JobId=7   Nodes=n[1-3] CPU_IDs=0 Mem=0 GRES={resources} MinCPUsNode=1"
    assert list_slots(make_facts(SALLOC, slurm_job)) == [count] * 3


def test_each_of_unequal_nodes_is_asked_for_its_own_number() -> None:
    facts = make_facts(BATCH)
    assert list_slots(facts) == [2, 2, 4]
    assert list_gpu_options(facts, "n2") == ["--gres=gpu:2"]
    assert list_gpu_options(facts, "n3") == ["--gres=gpu:4"]


def test_slurm_22_05_excludes_only_the_nodes_for_which_it_would_refuse_a_step() -> None:
    facts = make_facts(SALLOC, describe_job([1, 2, 4, 1, 0, 4]), "22.05.8")
    assert slurm_gpus.build_srun_options(["n1", "n2", "n6"], facts) == {
        "n1": ("--gpus=1", "--exclude=n5"),
        "n2": ("--gpus=2", "--exclude=n1,n5"),
        "n6": ("--gpus=4", "--exclude=n1,n2,n5"),
    }


@pytest.mark.parametrize("version", ["22.05.8", "24.11.5"])
@pytest.mark.parametrize("pattern", [[8], [1, 8], [1, 2, 3, 4, 5, 6, 7, 8]])
def test_the_options_of_a_step_do_not_grow_with_the_nodes(version, pattern) -> None:
    facts = make_facts(SALLOC, describe_job(pattern * (1000 // len(pattern))), version)
    options = slurm_gpus.build_srun_options([f"n{number + 1}" for number in range(1000)], facts)
    assert max(len(" ".join(words)) for words in options.values()) < 50


@pytest.mark.parametrize(
    ("own_mask", "passed_mask", "slots"),
    [
        ("0,1", None, [2, 2, 4]),
        ("1", None, [1, 2, 4]),
        ("", None, [2, 2, 4]),
        ("1", "0,1", [2] * 3),
    ],
)
def test_a_mask_limits_the_workers_of_the_nodes_on_which_it_holds(own_mask, passed_mask, slots):
    passed = {} if passed_mask is None else {"CUDA_VISIBLE_DEVICES": passed_mask}
    facts = make_facts(BATCH | {"CUDA_VISIBLE_DEVICES": own_mask})
    assert list_slots(facts, replace(RUN, env=passed)) == slots


def test_a_node_that_the_user_names_gets_its_gpus_too() -> None:
    assert list_gpu_options(make_facts(BATCH), "n2", replace(RUN, hosts="n2")) == ["--gres=gpu:2"]


def test_without_an_answer_all_nodes_are_like_the_launchers() -> None:
    facts = make_facts(BATCH, slurm_job="")
    assert list_slots(facts) == [2, 2, 2]
    assert list_gpu_options(facts, "n3") == ["--gres=gpu:2"]


def test_a_lone_launcher_keeps_to_the_gpus_of_its_step() -> None:
    step = {"SLURM_STEP_ID": "0", "SLURM_STEP_NODELIST": "n1", "SLURM_GPUS_ON_NODE": "1"}
    assert list_slots(make_facts(BATCH | step)) == [1]


def test_a_launcher_outside_any_step_reaches_even_its_own_node_by_srun() -> None:
    assert not choose_hosts(RUN, make_facts(SALLOC))[0].local
    assert choose_hosts(RUN, make_facts(BATCH))[0].local


@pytest.mark.parametrize(
    "request_", ["gpu:2,nic:1", "gres:gpu:a100:2,gres:nic:1", "gres/gpu=2,gres/nic=1"]
)
def test_a_step_keeps_the_other_resources_of_its_job(request_: str) -> None:
    facts = make_facts(BATCH, f"{UNEQUAL} TresPerNode={request_} ")
    assert list_gpu_options(facts, "n2") == ["--gres=gpu:2,nic:1"]
    old_facts = replace(facts, slurm_version="22.05.8")
    assert list_gpu_options(old_facts, "n3") == ["--gpus=4", "--gres=nic:1", "--exclude=n[1-2]"]


def test_a_job_without_gpus_leaves_its_steps_as_slurm_makes_them() -> None:
    assert list_gpu_options(make_facts(SALLOC, slurm_job=""), "n2") == []


def test_a_command_that_is_no_agent_does_not_repeat_the_jobs_request() -> None:
    assert "--gres=none" in slurm.build_srun_argv(Host("n2"), "true", {}, 1.0)


def test_a_number_of_workers_that_fits_only_some_nodes_is_refused() -> None:
    facts = make_facts(BATCH)
    with pytest.raises(ConfigError, match="4 on n3 and 2 on n1; ask it for --gpus-per-node=3"):
        list_slots(facts, replace(RUN, nproc_per_node=3))
    assert list_slots(facts, replace(RUN, nproc_per_node=2)) == [2, 2, 2]
    assert list_slots(facts, replace(RUN, nproc_per_node=8)) == [8, 8, 8]
