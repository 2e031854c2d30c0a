"""The documents of a hung job with 512 workers on 64 hosts, for the dashboard's real server."""

from __future__ import annotations

import math
import random
import threading
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from runtime.base.wait_records import QueueLevel
from runtime.control.summaries import CheckpointStatus, ReplicaStatus, WeightsStatus
from runtime.dashboard import charts, history
from runtime.dashboard.cache import CachedAnswer
from runtime.dashboard.overview import JobSnapshot, build_overview
from runtime.dashboard.server import PageServer
from runtime.dashboard.service import encode_answer
from runtime.diagnosis.verdicts import Culprit, SlowRank, Verdict, WorkerWait
from runtime.diagnosis.worker_state import StackFrame
from runtime.status.history.curves import Curve, JobCurves
from runtime.status.history.event_log import JobEvent
from runtime.status.records import GpuStatus, HostStatus, JobStatus, WorkerStatus

TOKEN = "a-token-for-tests"
_SIZE_BY_ROLE = {"trainer": 384, "rollout": 120, "reward": 8}
_WORKERS_PER_HOST = 8
_SILENT_HOST = "node-60"
_GIB = 2**30


def make_worker(role: str, rank: int, host: str = "h1", **fields: object) -> WorkerStatus:
    name = f"{role}-{rank}"
    worker = WorkerStatus(name, role, rank, host, 4000 + rank, "running", None, 0, 0.0, 9, None, "")
    return worker._replace(**fields)


def make_large_snapshot() -> JobSnapshot:
    """Return a job in which all trainers wait for trainer-205, and one host does not answer."""
    roles: dict[str, list[WorkerStatus]] = {role: [] for role in _SIZE_BY_ROLE}
    gpus_by_host = defaultdict[str, list[GpuStatus]](list)
    noise = random.Random(0)
    count = 0
    for role, size in _SIZE_BY_ROLE.items():
        for rank in range(size):
            host = f"node-{count // _WORKERS_PER_HOST:02}"
            worker = make_worker(role, rank, host, step=9120, gpu_count=1)
            worker.step_time_s = 34.0 if worker.name == "rollout-80" else 3.4
            if host != _SILENT_HOST:
                percent = noise.randint(90, 100) if role == "trainer" else noise.randint(0, 80)
                used_bytes = noise.randint(55, 70) * _GIB
                gpu = GpuStatus(count % _WORKERS_PER_HOST, percent, used_bytes, 80 * _GIB)
                gpus_by_host[host].append(gpu)
                worker = worker._replace(gpus=(gpu.number,), gpu_percent=percent)
            roles[role].append(worker)
            count += 1
    hosts = [HostStatus(host, 7, 0.0, gpus=tuple(gpus)) for host, gpus in gpus_by_host.items()]
    hosts.append(HostStatus(_SILENT_HOST, None, None, problem="its agent does not answer"))
    engines = [
        ReplicaStatus((worker.name,), 9120 - worker.rank % 7, worker.rank % 7)
        for worker in roles["rollout"]
    ]
    status = JobStatus(
        stage="running",
        exit_code=None,
        restarts=1,
        roles=roles,
        job_id="20261226-091500-7f3a",
        name="grpo-70b",
        since=time.time() - 31_000,
        hosts=tuple(hosts),
        weights=(WeightsStatus("policy", 9120, tuple(engines)),),
        checkpoints=(CheckpointStatus("trainer", 9000, "s3://runs/grpo-70b", 470.0),),
    )

    stuck = StackFrame("/data/data.py", 88, "load_batch", "raw = sock.recv(size)", True)
    backward = StackFrame("/data/train.py", 44, "main", "loss.backward()", True)
    waits = [
        WorkerWait(worker.name, "collective", "all_reduce #9120", ["trainer-205"], 62.0, backward)
        for worker in roles["trainer"]
        if worker.rank != 205
    ]
    trainers = [worker.name for worker in roles["trainer"]]
    rollouts = [worker.name for worker in roles["rollout"]]
    for name in rollouts[:70]:
        waits.append(WorkerWait(name, "queue put", "room in queue 'samples'", trainers, 41.0))
    verdict = Verdict(
        "hang",
        culprits=[Culprit("trainer-205", "node-25", 4205, "asleep", frames=(stuck,))],
        waits=waits,
        summary="no progress for 62 s (a step takes 3.4 s)",
        slow_ranks=[SlowRank("trainer-77", "node-09", 0.94, 0.11)],
    )
    queue = QueueLevel("samples", "trainer-0", 4096, 4096, tuple(rollouts), tuple(trainers))
    return JobSnapshot(status, verdict, [queue])


def _make_curves() -> JobCurves:
    noise = random.Random(0)
    steps = list(range(0, 9120, 16))
    curves = []
    for rank in range(12):
        losses = [0.4 + 2 * math.exp(-step / 2000) + noise.gauss(0, 0.04) for step in steps]
        norms = [abs(noise.gauss(1, 0.1)) if step < 8800 else math.nan for step in steps]
        if rank == 10:
            losses[285] = 2.0
        for metric, values in (("loss", losses), ("grad_norm", norms)):
            curves.append(Curve(f"trainer-{rank}", "trainer", rank, metric, "step", steps, values))
    curves.append(Curve("trainer-0", "trainer", 0, "rollouts/play/oldest", "step", steps, steps))
    return JobCurves(curves)


@contextmanager
def serve_snapshot(snapshot: JobSnapshot) -> Iterator[str]:
    """Serve the page of a simulated job during the block, and give its address."""
    starts = [
        JobEvent(at=snapshot.status.since, kind="start", text="", worker=worker.name)
        for worker in snapshot.workers
    ]
    documents = {"/events.json": history.build_events(starts)}
    curves = _make_curves()

    def fetch_document(path: str, query: Mapping[str, str]) -> object:
        if path == "/overview.json":
            return encode_answer(CachedAnswer(build_overview(snapshot, time.time())))
        if path == "/curves.json":
            return encode_answer(CachedAnswer(charts.build_charts(curves, 0, query.get("worker"))))
        return encode_answer(CachedAnswer(documents.get(path)))

    with PageServer(0, TOKEN, fetch_document) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield server.url
        finally:
            server.shutdown()
            thread.join()
