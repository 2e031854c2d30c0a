"""Ranks of elastic roles on GPUs: their device in every thread, their process group, and its
failures.
"""

import json
import re

import pytest

from tests.support.gpus import choose_gpu_count, need_standin, standin_env
from tests.support.job import Job

WHERE = """
import asyncio, json, os
import standin, torch, torch.distributed as dist
import runtime

def where():
    '''Return the host's number of the GPU on which a new "cuda" tensor lands.'''
    with torch.cuda.device(torch.ones(1, device="cuda").device):
        return standin.physical()

def tell(**found):
    print("found", json.dumps([os.environ["RUNTIME_ACTOR"], found]))

def call_all(methods):
    me = runtime.current_worker().actor_info
    own = runtime.RoleGroup(me.role)[me.rank]
    return {method: own.call(method).result() for method in methods}
"""

APP = """
from where import *

class Trainer:
    def __init__(self):
        self.constructor = where()

    @runtime.rpc
    def plain(self):
        return where()

    @runtime.rpc(concurrency=2)
    def pooled(self):
        return where()

    @runtime.rpc
    async def awaited(self):
        return [where(), await asyncio.to_thread(where)]

    async def run(self):
        calls = await asyncio.to_thread(call_all, ["plain", "pooled", "awaited"])
        on_cpu, on_gpu = torch.ones(1), torch.ones(1, device="cuda")
        dist.all_reduce(on_cpu)
        dist.all_reduce(on_gpu)
        tell(
            gpus=[
                self.constructor,
                calls["plain"],
                calls["pooled"],
                *calls["awaited"],
                await asyncio.to_thread(where),
            ],
            sums=[on_cpu.item(), on_gpu.item()],
            backend=dist.get_backend(),
            used=standin.counters()["used_devices"].bit_count(),
            kind=runtime.current_worker().job_info.accelerator_type,
        )

class Moved(Trainer):
    def __init__(self):
        self.task = asyncio.create_task(self.look())
        torch.cuda.set_device(1)
        self.constructor = where()

    async def look(self):
        return where()

    async def run(self):
        assert await self.task == self.constructor
        tell(gpus=await asyncio.to_thread(call_all, ["plain", "awaited"]))

def on_cpu():
    tell(backend=dist.get_backend(), started=torch.cuda.is_initialized())
"""

SCRIPT = """
from where import *

torch.cuda.set_device({device})

@runtime.rpc
async def awaited():
    return [where(), await asyncio.to_thread(where)]

@runtime.rpc
def plain():
    return where()

calls = call_all(["awaited", "plain"])
tell(gpus=[where(), *calls["awaited"], calls["plain"]])
"""

# Each role takes two GPUs, and an empty line ends it.
ROLES = """
[roles.trainer]
entry = "app:Trainer"
kind = "elastic"
total = 2
resource = { accelerator = 1 }

[roles.script]
entry = "script.py"
kind = "elastic"
total = 2
resource = { accelerator = 1 }

[roles.second]
entry = "second.py"
kind = "elastic"
resource = { accelerator = 2 }

[roles.moved]
entry = "app:Moved"
resource = { accelerator = 2 }
"""

ONE_ROLE = """
{top}
[roles.trainer]
entry = "app:{entry}"
kind = "elastic"
total = 2
restart = {{ policy = "{restart}", max = 1 }}
"""


def findings(job):
    return dict(json.loads(text) for text in re.findall(r"found (.*)", job.out))


@pytest.fixture(scope="module")
def found(tmp_path_factory):
    """Run the roles, and return what each worker has found."""
    count = choose_gpu_count(8)
    # On two GPUs each role is a job of its own.
    job_files = [ROLES] if count == 8 else ROLES.split("\n\n")
    found = {}
    for job_file in job_files:
        found |= run_roles(job_file, tmp_path_factory.mktemp("ranks"), count)
    return found


def run_roles(job_file, folder, gpus):
    files = {
        "where.py": WHERE,
        "app.py": APP,
        "script.py": SCRIPT.format(device='int(os.environ["LOCAL_RANK"])'),
        "second.py": SCRIPT.format(device=1),
        "job.toml": job_file,
    }
    for name, text in files.items():
        (folder / name).write_text(text)
    job = Job(["--job", "job.toml"], cwd=folder, env=standin_env(gpus))
    try:
        assert job.wait(170) == 0, job.describe()
        return findings(job)
    finally:
        job.close()


@pytest.fixture
def one_role(write, launch):
    def one_role(gpus, entry="Trainer", top="", restart="never", **env):
        write("where.py", WHERE)
        write("app.py", APP)
        write("job.toml", ONE_ROLE.format(top=top, entry=entry, restart=restart))
        return launch("--job", "job.toml", env=standin_env(gpus) | env)

    return one_role


@pytest.mark.xdist_group("ranks")
def test_every_thread_of_a_class_is_on_the_gpu_of_its_rank(found):
    first, second = found["trainer-0"], found["trainer-1"]
    assert len(set(first["gpus"])) == len(set(second["gpus"])) == 1
    assert first["gpus"] != second["gpus"]
    assert first["used"] == second["used"] == 1


@pytest.mark.xdist_group("ranks")
def test_the_group_takes_tensors_of_the_cpu_and_of_the_gpu(found):
    rank = found["trainer-1"]
    assert (rank["backend"], rank["sums"], rank["kind"]) == ("cpu:gloo,cuda:nccl", [2, 2], "GPU")


@pytest.mark.parametrize("name", ["script-0", "script-1", "second-0"])
@pytest.mark.xdist_group("ranks")
def test_the_handlers_of_a_script_are_on_the_gpu_that_it_has_set(found, name):
    main, *handlers = found[name]["gpus"]
    assert handlers == [main] * 3


@pytest.mark.xdist_group("ranks")
def test_handlers_follow_a_constructor_that_sets_another_gpu(found):
    last = choose_gpu_count(8) - 1
    assert found["moved-0"]["gpus"] == {"plain": last, "awaited": [last, last]}


def test_a_job_for_the_cpu_leaves_the_gpus_alone(one_role):
    job = one_role(1, "on_cpu", top='device_type = "CPU"')
    assert job.wait(170) == 0, job.describe()
    assert findings(job)["trainer-1"] == {"backend": "gloo", "started": False}


def test_more_ranks_than_gpus_are_refused_with_what_to_do(one_role):
    need_standin("for a host that has no second GPU")
    job = one_role(1, restart="gang", top='global_env = { CUDA_VISIBLE_DEVICES = "0,1" }')
    assert job.wait(170) == 1
    assert "restarting" not in job.err, job.describe()
    assert re.search(r"has 2 ranks on \S+, but only 1 GPU there", job.err), job.describe()


def test_ranks_that_each_see_only_their_own_gpu_form_a_group(write, launch):
    write("where.py", WHERE)
    write("script.py", "from where import *\ntell(gpu=where(), world=dist.get_world_size())")
    options = ["-n", "2", "--virtual-local-rank", "--init-process-group"]
    job = launch(*options, "script.py", env=standin_env(2))
    assert job.wait(170) == 0, job.describe()
    first, second = findings(job).values()
    assert first["world"] == second["world"] == 2
    assert first["gpu"] != second["gpu"]


def test_more_virtual_local_ranks_than_gpus_are_refused(write, launch):
    need_standin("for a host that has no second GPU")
    write("script.py", "")
    options = ["-n", "2", "--virtual-local-rank", "--init-process-group"]
    job = launch(*options, "script.py", env=standin_env(1))
    assert job.wait(170) == 1
    assert re.search(r"has 2 ranks on \S+, but only 1 GPU there", job.err), job.describe()


def test_a_start_that_hangs_in_nccl_ends_and_says_what_to_check(one_role):
    need_standin("whose NCCL can be told to hang")
    job = one_role(2, NCCL_STANDIN_HANG="1", RUNTIME_PROCESS_GROUP_START_TIMEOUT_S="10")
    assert job.wait(170) == 1
    for words in ("after 10 s", "with NCCL", "NCCL_DEBUG=INFO", "--iface"):
        assert words in job.err, job.describe()
