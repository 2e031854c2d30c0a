"""Measure the pause of a host's engines while they get new weights from another host."""

from __future__ import annotations

import json
import statistics
import tempfile
from pathlib import Path

from bench import timing, width_hosts
from tests.support.hosts import Hosts

ENGINES = 8
WARM_UP_VERSIONS = 2

# The ways in which the weights can reach the engines.
CHANGES = "changes"
PER_HOST = "default"
PER_ENGINE = "each"
TO_ALL_RANKS = "all ranks"
THROUGH_ONE_RANK = "one rank"
BROADCASTS = (TO_ALL_RANKS, THROUGH_ONE_RANK)

PAUSE = "pause_s"
MODELS = "received_models"

_JOB_FILE = """
[config]
way = "{way}"
layer_count = {layer_count}
version_count = {version_count}
trained_versions = {trained_versions}

[roles.trainer]
entry = "bench.width_fetch_job:run_trainer"
total = {trainers}
restart = {{ policy = "never", max = 0 }}

[roles.engine]
entry = "bench.width_fetch_job:run_engine"
preload = ["torch", "bench.width_fetch_job"]
total = {engines}
restart = {{ policy = "never", max = 0 }}
"""


def count_layers() -> int:
    return timing.scale_count(30)


def count_versions() -> int:
    return WARM_UP_VERSIONS + timing.scale_count(2)


def measure_fetch(
    hosts: Hosts, shared_folder: Path, way: str, trained_versions: Path | None = None
) -> dict[str, float]:
    """Run one job, and return the engines' mean pause and the models that their host receives.

    Without a file of `trained_versions`, each version changes all weights.
    """
    # A broadcast has one source, so its trainer holds the whole model and need not gather it.
    trainers = 1 if way in BROADCASTS else 2
    job_file = _JOB_FILE.format(
        way=way,
        layer_count=count_layers(),
        version_count=count_versions(),
        trained_versions=json.dumps(str(trained_versions or "")),
        trainers=trainers,
        engines=ENGINES,
    )
    roles = [("trainer", trainers), ("engine", ENGINES)]
    env = {"RUNTIME_WEIGHTS_FETCH": way} if way in (PER_ENGINE, CHANGES) else {}
    folder = Path(tempfile.mkdtemp(dir=shared_folder))
    width_hosts.run_job(hosts, folder, job_file, roles, env)

    updates = []
    for path in folder.glob("engine-*.json"):
        updates += json.loads(path.read_text())
    return {name: statistics.mean(update[name] for update in updates) for name in (PAUSE, MODELS)}
