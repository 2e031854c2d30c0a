"""Measure the pause of a host's engines while they get new weights from another host."""

from __future__ import annotations

import json
import statistics
import tempfile
from pathlib import Path

from bench import timing, width_hosts
from tests.support.hosts import Hosts

ENGINES = 8

# The ways in which the weights can reach the engines.
PER_HOST = "host"
PER_ENGINE = "default"
TO_ALL_RANKS = "all ranks"
THROUGH_ONE_RANK = "one rank"
BROADCASTS = (TO_ALL_RANKS, THROUGH_ONE_RANK)

PAUSE = "pause_s"
MODELS = "received_models"

_JOB_FILE = """
config = {{ way = "{way}", layer_count = {layer_count}, steady_versions = {steady_versions} }}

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


def measure_fetch(hosts: Hosts, shared_folder: Path, way: str) -> dict[str, float]:
    """Run one job, and return the engines' mean pause and the models that their host receives."""
    # A broadcast has one source, so its trainer holds the whole model and need not gather it.
    trainers = 1 if way in BROADCASTS else 2
    job_file = _JOB_FILE.format(
        way=way,
        layer_count=timing.scale_count(30),
        steady_versions=timing.scale_count(2),
        trainers=trainers,
        engines=ENGINES,
    )
    roles = [("trainer", trainers), ("engine", ENGINES)]
    env = {"RUNTIME_WEIGHTS_FETCH": "host"} if way == PER_HOST else {}
    folder = Path(tempfile.mkdtemp(dir=shared_folder))
    width_hosts.run_job(hosts, folder, job_file, roles, env)

    updates = []
    for path in folder.glob("engine-*.json"):
        updates += json.loads(path.read_text())
    return {name: statistics.mean(update[name] for update in updates) for name in (PAUSE, MODELS)}
