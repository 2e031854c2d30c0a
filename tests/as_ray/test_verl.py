"""Unchanged verl from PyPI trains by GRPO on our `ray`, on two hosts and by `ray job submit`.

The run has an FSDP2 rank on a pretended GPU of each host, TransferQueue, an agent loop, a reward
worker and a rollout server. A tiny random model is rewarded for one of its 16 words. `verl_on_cpu/`
holds that task, and the plug-in that lets verl run without GPUs and vLLM.
"""

import json
import os
import sys
from pathlib import Path

import pytest

from tests.support import venvs
from tests.support.hosts import Hosts
from tests.support.hosts_job import HostsJob
from tests.support.job import ROOT

PLUGIN_FOLDER = Path(__file__).parent / "verl_on_cpu"
STEPS = 9
JOB_TIMEOUT_S = 1200

VARIABLES = {
    "VERL_USE_EXTERNAL_MODULES": "cpu_plugin",
    "VERL_ENGINE_DEVICE": "cuda",  # verl registers its FSDP engine for no CPU.
    "VERL_FILE_LOGGER_PATH": "metrics.jsonl",
    "HF_HUB_OFFLINE": "1",
    "OMP_NUM_THREADS": "1",
    "TORCHDYNAMO_DISABLE": "1",
    "TQ_NUM_THREADS": "1",
    # Without cached bytecode, each of the processes would compile transformers and verl.
    "PYTHONDONTWRITEBYTECODE": "",
}

OVERRIDES = [
    "algorithm.adv_estimator=grpo",
    "data.train_files=prompts.parquet",
    "data.val_files=prompts.parquet",
    "data.train_batch_size=8",
    "data.max_prompt_length=16",
    "data.max_response_length=8",
    "data.dataloader_num_workers=0",
    "actor_rollout_ref.model.path=model",
    "actor_rollout_ref.model.use_remove_padding=False",
    "actor_rollout_ref.model.enable_gradient_checkpointing=False",
    "+actor_rollout_ref.model.override_config.attn_implementation=eager",
    "actor_rollout_ref.actor.strategy=fsdp2",
    "actor_rollout_ref.actor.use_torch_compile=False",
    "actor_rollout_ref.actor.fsdp_config.use_torch_compile=False",
    "actor_rollout_ref.actor.optim.lr=1e-2",
    "actor_rollout_ref.actor.ppo_mini_batch_size=8",
    "actor_rollout_ref.actor.ppo_micro_batch_size_per_gpu=16",
    "actor_rollout_ref.rollout.name=transformers",
    "actor_rollout_ref.rollout.n=4",
    "actor_rollout_ref.rollout.tensor_model_parallel_size=2",  # Both ranks share one server.
    "actor_rollout_ref.rollout.log_prob_micro_batch_size_per_gpu=16",
    "actor_rollout_ref.rollout.agent.num_workers=1",
    "reward.num_workers=1",
    f"reward.custom_reward_function.path={PLUGIN_FOLDER / 'reward.py'}",
    "transfer_queue.backend.SimpleStorage.num_data_storage_units=1",
    "trainer.device=cpu",
    "trainer.logger=file",
    "trainer.nnodes=2",
    "trainer.n_gpus_per_node=1",
    "trainer.val_before_train=False",
    f"trainer.total_training_steps={STEPS}",
]

SCRIPT = """
export RAY_ADDRESS=http://127.0.0.1:8265
ray start --head --num-cpus 8 --num-gpus 1
ray start --address host1:6379 --node-ip-address host2 --num-cpus 8 --num-gpus 1
ray job submit --address="$RAY_ADDRESS" --runtime-env-json="$(cat env.json)" --no-wait -- "$@"
"""

ACTOR_CLASSES = [
    "AgentLoopWorkerTQ",
    "GlobalRequestLoadBalancer",
    "RewardLoopWorker",
    "RolloutServer",
    "SimpleStorageUnit",
    "TaskRunnerV1",
    "TransferQueueController",
    "WorkerDict",  # Each of the two ranks is one.
    "WorkerDict",
]


def install_verl() -> Path:
    """Install verl once, and return the folder to put before this environment's packages."""
    venv = ROOT / "build" / "verl"
    requirements = PLUGIN_FOLDER / "requirements.txt"
    venvs.install(venv, ["--no-deps", "-r", str(requirements)], inputs=[requirements])
    return venvs.find_site_packages(venv)


def read_rewards(metrics_file: Path) -> list[float]:
    """Return the mean reward of each step, as verl has logged it."""
    records = [json.loads(line) for line in metrics_file.read_text().splitlines()]
    return [record["data"]["critic/rewards/mean"] for record in records]


def list_actor_classes(job: HostsJob) -> list[str]:
    """Return the class of each actor that was a worker of the job, by the names of their logs."""
    role_folders = (job.logs / "latest" / "attempt_0").iterdir()
    names = [folder.name.partition(".")[0] for folder in role_folders]
    return sorted(name for name in names if name not in ("driver", "task"))


@pytest.mark.timeout(1800)
def test_grpo_raises_the_reward(
    hosts: Hosts, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Only here, so that `install_verl` can be imported without transformers.
    from tests.as_ray.verl_on_cpu.make_task import write_task

    import_path = [PLUGIN_FOLDER, install_verl(), ROOT]
    variables = VARIABLES | {
        "PYTHONPATH": os.pathsep.join(map(str, import_path)),
        "TORCHINDUCTOR_CACHE_DIR": str(tmp_path / "inductor"),  # torch would leave it in TMPDIR.
    }
    monkeypatch.setattr("tqdm.tqdm.monitor_interval", 0)  # A progress bar would leave a thread.
    write_task(tmp_path)

    runtime_env = {"working_dir": ".", "env_vars": variables}
    (tmp_path / "env.json").write_text(json.dumps(runtime_env))
    (tmp_path / "run.sh").write_text(SCRIPT)
    program = [sys.executable, "-m", "verl.trainer.main_ppo", *OVERRIDES]
    words = ["--as-ray", "--hosts", "host1,host2", "bash", "-e", "run.sh", *program]
    job = HostsJob(hosts, *words, cwd=tmp_path)
    try:
        assert job.wait(JOB_TIMEOUT_S) == 0, job.describe()
        job.assert_nothing_left()
    finally:
        job.close()

    # A model that learns nothing gets 1/16, with a standard deviation of 0.015 over the 256 tokens
    # of a step. One that learns passes the second limit at about the sixth step.
    rewards = read_rewards(tmp_path / "metrics.jsonl")
    assert len(rewards) == STEPS
    assert rewards[0] < 0.2, rewards
    assert rewards[-1] > 0.3, rewards

    assert list_actor_classes(job) == ACTOR_CLASSES
    assert "Traceback" not in job.err, job.describe()
