"""Make two workers in each way, kill one, stop them, and write down what they have seen.

`test_worker_contract.py` judges the result. All ways use one job and take turns on the two GPUs of
the host "open", so a way that does not give its GPUs back holds up the next one.
"""

import json
import os
import signal
import sys
import threading
import time
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import runtime
from runtime.api.temporary_roles import add_temporary_role
from runtime.base import ray_path
from runtime.processes import proctable
from tests.support.several import pretend_hosts

HOSTS = "kept:4:rollout,open:2"
PATIENCE_S = 60
FOLDER = Path(os.environ["HOME"])
REPORTS = FOLDER / "reports"
WRAPPER = FOLDER / "other-python"


class Probe:
    """The object in each worker. It reports what its process looks like when it is constructed."""

    def __init__(self):
        report = {
            "pid": os.getpid(),
            "env": dict(os.environ),
            "cwd": os.getcwd(),
            "path": sys.path,
            "python": sys.executable,
        }
        draft = REPORTS / f"{os.getpid()}.draft"
        draft.write_text(json.dumps(report))
        draft.rename(draft.with_suffix(".json"))

    @runtime.rpc
    def execute(self, item):
        return item


class Maker:
    """A worker that adds a role itself."""

    @runtime.rpc
    def add(self, job):
        runtime.add_roles(job)


def describe_probes():
    role = runtime.JobBuilder().role("probe").run(Probe).total(2)
    return role.resource(accelerator=1).restart(1).not_driver()


# -- the ways: each has two workers with one GPU each, and one restart, during its block --------


@contextmanager
def use_role():
    yield  # It has started with the job.
    runtime.remove_role("probe")


@contextmanager
def use_added_role():
    runtime.add_roles(describe_probes())
    yield
    runtime.remove_role("probe")


@contextmanager
def use_role_added_by_a_worker():
    job = runtime.JobBuilder().role("maker").run(Maker).build()
    wrapped_role = replace(job.roles["maker"], python=str(WRAPPER))
    maker = runtime.add_roles(replace(job, roles={"maker": wrapped_role}))
    maker.call("add", describe_probes().build()).result()
    yield
    runtime.remove_role("probe")
    runtime.remove_role("maker")


@contextmanager
def use_temporary_role():
    role = add_temporary_role(describe_probes())
    yield
    runtime.remove_role(role.name)


@contextmanager
def use_worker_group():
    with runtime.VirtualCluster([2]) as cluster:
        group = runtime.WorkerGroup(cluster, Probe, restart_on_failure=True)
        yield
        assert group.shutdown()


@contextmanager
def use_pipeline_stage():
    may_end = threading.Event()

    def yield_one_item_late():
        may_end.wait()
        yield "item"

    pipeline = runtime.Environment("probes")
    stage = pipeline.from_collection(yield_one_item_late()).sink(Probe, parallelism=2)
    stage.options(gpus=1, restarts=1)
    run = pipeline.submit(blocking=False)
    yield
    may_end.set()
    run.wait()


@contextmanager
def use_ray_actor():
    ray_path.activate()
    import ray

    with ray.init():
        os.environ["CHANGED"] = "after init"  # As in Ray, this comes too late.
        actor_class = ray.remote(num_gpus=1, max_restarts=1)(Probe)
        actors = [actor_class.remote(), actor_class.remote()]
        yield
        del actors


WAYS = {
    "role": use_role,
    "added role": use_added_role,
    "role added by a worker": use_role_added_by_a_worker,
    "temporary role": use_temporary_role,
    "worker group": use_worker_group,
    "pipeline stage": use_pipeline_stage,
    "Ray actor": use_ray_actor,
}


# -- what is done with each ---------------------------------------------------------------------


def change_program(label):
    """Give this program variables, a working directory and a `sys.path` that name `label`."""
    os.environ["CHANGED"] = label
    os.environ[f"NEW_{label.replace(' ', '_')}"] = label
    os.environ.pop(f"OLD_{label.replace(' ', '_')}", None)
    folder = FOLDER / label
    folder.mkdir(exist_ok=True)
    os.chdir(folder)
    sys.path.append(str(folder / "library"))


def wait_until(condition):
    """Return whether `condition` has come true in time."""
    deadline = time.monotonic() + PATIENCE_S
    while not condition() and time.monotonic() < deadline:
        time.sleep(0.02)
    return condition()


def take_reports(count):
    """Wait for `count` new reports, and return them."""
    assert wait_until(lambda: len(list(REPORTS.glob("*.json"))) >= count)
    reports = []
    for file in REPORTS.glob("*.json"):
        reports.append(json.loads(file.read_text()))
        file.unlink()
    return reports


def observe(way):
    with WAYS[way]():
        first = take_reports(2)
        change_program("later")
        os.kill(first[0]["pid"], signal.SIGKILL)
        (restarted,) = take_reports(1)
    pids = [first[1]["pid"], restarted["pid"]]
    are_gone = wait_until(lambda: all(map(proctable.is_gone, pids)))
    return {"first": first, "restarted": restarted, "are_gone": are_gone}


def main():
    REPORTS.mkdir()
    WRAPPER.write_text(f'#!/bin/sh\nexport OF_WRAPPER=1\nexec "{sys.executable}" "$@"\n')
    WRAPPER.chmod(0o755)
    for way in WAYS:
        os.environ[f"OLD_{way.replace(' ', '_')}"] = way
    pretend_hosts(HOSTS)

    change_program("role")
    job = describe_probes().end().role("rollout").run(Maker).not_driver().end().build()
    seen = {}
    with runtime.start(job, hosts="pretended", arena=0):
        for way in WAYS:
            change_program(way)
            seen[way] = observe(way)
    (FOLDER / "seen.json").write_text(json.dumps(seen))


if __name__ == "__main__":
    main()
