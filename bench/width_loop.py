"""Count what a steady step of asynchronous RL costs with many trainers and engines."""

from __future__ import annotations

import dataclasses
import json
import tempfile
from collections import Counter
from pathlib import Path

from bench import width_hosts
from tests.support.hosts import Hosts

LAYER_COUNT = 32
MAX_STALENESS = 1
BEFORE = "counts-before"
AFTER = "counts-after"
"""The folders into which the workers write their counts, before and after the steady steps."""

FIRST_GROUPS = "process groups that a trainer forms before the steady steps"
GROUPS = "new process groups of a trainer in a step"
CONNECTIONS = "new TCP connections of all hosts in a step"
TRAINER_REQUESTS = "a trainer's requests to the master in a step"
ENGINE_REQUESTS = "an engine's requests to the master in a step"
ENGINE_CALLS = "an engine's requests to trainers in a step"
ENGINE_HOST_MODELS = "bytes that an engine host receives in a step"
TRAINER_HOST_BYTES = "bytes that a trainer host receives in a step"
TRAINER_CPU = "a trainer's CPU time in a step"
ENGINE_CPU = "an engine's CPU time in a step"
AGENTS_CPU = "the load of all hosts' agent processes together, with the master"

_PROMPTS_PER_ENGINE = 8

# Without `preload`, each worker would spend seconds on importing FSDP2 for itself.
_JOB_FILE = """
config = {{ {config} }}

[roles.trainer]
entry = "bench.width_loop_job:train"
preload = ["torch", "torch._dynamo", "bench.width_loop_job"]
kind = "elastic"
total = {loop.trainers}
restart = {{ policy = "never", max = 0 }}

[roles.engine]
entry = "bench.width_loop_job:Engine"
preload = ["torch", "bench.width_loop_job"]
driver = false
total = {loop.engines}
per_group = {loop.engines_per_host}
restart = {{ policy = "never", max = 0 }}
"""


@dataclasses.dataclass(frozen=True)
class Loop:
    """The sizes and durations of a job. The defaults are those of the table."""

    hosts_per_role: int = 2
    trainers_per_host: int = 8
    engines_per_host: int = 8
    side: int = 256
    """The number of rows, and of columns, of each weight."""
    warm_up_steps: int = 3
    steady_steps: int = 5
    step_s: float = 1.0
    longest_call_s: float = 0.5

    @property
    def trainers(self) -> int:
        return self.hosts_per_role * self.trainers_per_host

    @property
    def engines(self) -> int:
        return self.hosts_per_role * self.engines_per_host

    @property
    def batch_size(self) -> int:
        return _PROMPTS_PER_ENGINE * self.engines

    @property
    def steps(self) -> int:
        # The engines generate ahead, so they have nothing to do in the last steps.
        return self.warm_up_steps + self.steady_steps + MAX_STALENESS

    @property
    def model_bytes(self) -> int:
        float32_bytes = 4
        return LAYER_COUNT * self.side**2 * float32_bytes


def measure_loop(hosts: Hosts, shared_folder: Path, loop: Loop) -> dict[str, float]:
    """Run the loop once, and return its figures by their rows."""
    settings = [f"{name} = {value}" for name, value in dataclasses.asdict(loop).items()]
    job_file = _JOB_FILE.format(config=", ".join(settings), loop=loop)
    roles = [("trainer", loop.trainers_per_host)] * loop.hosts_per_role
    roles += [("engine", loop.engines_per_host)] * loop.hosts_per_role
    # In the folder of an earlier run, the job would resume from that run's checkpoint.
    folder = Path(tempfile.mkdtemp(dir=shared_folder))
    # Let each engine fetch for itself, so that all process groups exist before the steady steps.
    width_hosts.run_job(hosts, folder, job_file, roles, env={"RUNTIME_WEIGHTS_FETCH": "each"})

    trainers = count_steady_step(folder, "trainer", loop)
    engines = count_steady_step(folder, "engine", loop)
    step_s = trainers["clock_s"] / loop.hosts_per_role
    return {
        FIRST_GROUPS: sum_counts(folder / BEFORE, "trainer")["groups"] / loop.trainers,
        GROUPS: trainers["groups"] / loop.trainers,
        CONNECTIONS: trainers["connections"] + engines["connections"],
        TRAINER_REQUESTS: trainers["requests"] / loop.trainers,
        ENGINE_REQUESTS: engines["requests"] / loop.engines,
        ENGINE_CALLS: engines["calls"] / loop.engines,
        ENGINE_HOST_MODELS: engines["received_bytes"] / loop.hosts_per_role / loop.model_bytes,
        TRAINER_HOST_BYTES: trainers["received_bytes"] / loop.hosts_per_role / 1e6,
        TRAINER_CPU: 1000 * trainers["cpu_s"] / loop.trainers,
        ENGINE_CPU: 1000 * engines["cpu_s"] / loop.engines,
        AGENTS_CPU: 100 * (trainers["agent_cpu_s"] + engines["agent_cpu_s"]) / step_s,
    }


def count_steady_step(folder: Path, role: str, loop: Loop) -> dict[str, float]:
    """Return what all workers and hosts of a role do together in the mean steady step."""
    before = sum_counts(folder / BEFORE, role)
    after = sum_counts(folder / AFTER, role)
    return {name: (after[name] - before[name]) / loop.steady_steps for name in after}


def sum_counts(folder: Path, role: str) -> Counter[str]:
    total: Counter[str] = Counter()
    for path in folder.glob(f"{role}-*.json"):
        total.update(json.loads(path.read_text()))
    return total
