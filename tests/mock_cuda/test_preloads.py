"""Fork workers from a zygote that has torch's CUDA build in it."""

import re
from pathlib import Path

from tests.support.job import ROOT
from tests.support.mock_cuda import mock_cuda_env

PROGRAM = Path(__file__).parent / "programs" / "preloaded.py"
UNREAD_VARIABLES = (
    *("TOKENIZERS_PARALLELISM", "CUBLAS_WORKSPACE_CONFIG", "MASTER_ADDR", "NCCL_DEBUG"),
    *("NCCL_SOCKET_IFNAME", "GLOO_SOCKET_IFNAME", "WANDB_PROJECT", "WANDB_API_KEY"),
)


def test_the_default_preloads_leave_each_worker_its_own_gpu_and_seeds(write, launch, tmp_path):
    # transformers imports torchao wherever it finds it, and that initializes CUDA.
    write("site/sitecustomize.py", "import tests.support.without_torchao")
    # The roles share their zygote only if it has read none of the variables in which they differ.
    variables = ", ".join(f'{name} = "0"' for name in UNREAD_VARIABLES)
    role = f'entry = "{PROGRAM}"\nresource = {{ accelerator = 1 }}\n'
    write("job.toml", f"[roles.a]\n{role}total = 2\n[roles.b]\n{role}env = {{ {variables} }}")
    env = mock_cuda_env(3) | {"PYTHONPATH": f"{ROOT}:{tmp_path / 'site'}"}
    job = launch("--job", "job.toml", env=env)
    assert job.wait(300) == 0, job.describe()
    assert "forked" not in job.err, job.describe()
    for fact, count in {"zygote": 1, "gpu": 3, "fingerprint": 3, "sympy": 3}.items():
        assert len(set(re.findall(rf"\] {fact} (\S+)", job.out))) == count, job.describe()


def test_a_preload_that_asks_whether_there_is_a_gpu_is_left_to_the_workers(write, launch):
    write("asks.py", "import torch\nassert torch.cuda.is_available()")
    script = write("t.py", "import torch\nprint('zygote', id(torch), torch.ones(1).cuda().item())")
    job = launch("-n", "2", "--preload", "asks", script, env=mock_cuda_env(2))
    assert job.wait(300) == 0, job.describe()
    assert job.err.count("torch.cuda.is_available()") == 1, job.describe()
    first, second = re.findall(r"zygote (\d+) 1.0", job.out)
    assert first == second
