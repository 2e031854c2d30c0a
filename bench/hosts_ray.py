"""Run Ray's part of `bench.hosts` on one test host: the head and the caller, or the other node."""

from __future__ import annotations

import json
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from bench import hosts_work as work
from bench import offline
from bench.timing import MIB

PORT = 6379
OBJECT_STORE_BYTES = 1500 * MIB
HEAD_IS_UP = Path("head-is-up")


class Worker(work.Worker):
    def __init__(self, queue: Any) -> None:
        self._queue = queue

    def open_queue(self) -> Callable[[Any], object]:
        return self._queue.put


class Caller(work.Caller):
    def __init__(self, address: str) -> None:
        import ray
        from ray.util.queue import Queue

        ray.init(address=f"{address}:{PORT}", _node_ip_address=address, log_to_driver=False)
        self._ray = ray
        on_this_host = {"num_cpus": 0, "resources": {work.CALLER_HOST: 1}}
        self._queue = Queue(work.QUEUE_SIZE, actor_options=on_this_host)
        actor_class = ray.remote(num_cpus=0, resources={work.WORKER_HOST: 1})(Worker)
        self._workers = [actor_class.remote(self._queue) for _ in range(work.WORKERS)]

    def call(self, rank: int, method: str, *args: Any) -> Any:
        return getattr(self._workers[rank], method).remote(*args)

    def wait(self, call: Any) -> Any:
        return self._ray.get(call)

    def wait_all(self, calls: Sequence[Any]) -> list[Any]:
        return self._ray.get(calls)

    def call_all(self, method: str, value: Any) -> list[Any]:
        # Without `put`, Ray would send a copy for each worker. verl and NeMo RL avoid that too.
        return super().call_all(method, self.put(value))

    def put(self, value: Any) -> Any:
        return self._ray.put(value)

    def get_item(self) -> Any:
        return self._queue.get()


def run_head() -> None:
    address = socket.gethostbyname(work.CALLER_HOST)
    options = [
        "--head",
        f"--node-ip-address={address}",
        f"--port={PORT}",
        "--num-cpus=0",
        f"--resources={json.dumps({work.CALLER_HOST: 1})}",
        f"--object-store-memory={OBJECT_STORE_BYTES}",
        "--include-dashboard=false",
        "--disable-usage-stats",
    ]
    subprocess.run([Path(sys.executable).with_name("ray"), "start", *options], check=True)
    HEAD_IS_UP.touch()
    work.serve_cases(Caller(address))


def run_node() -> None:
    """Join as `ray.cluster_utils` does. `ray start` would look for a route to a public address."""
    from ray._private.node import Node
    from ray._private.parameter import RayParams

    while not HEAD_IS_UP.exists():
        time.sleep(0.1)
    settings = RayParams(
        gcs_address=f"{socket.gethostbyname(work.CALLER_HOST)}:{PORT}",
        node_ip_address=socket.gethostbyname(work.WORKER_HOST),
        num_cpus=0,
        num_gpus=0,
        resources={work.WORKER_HOST: work.WORKERS},
        object_store_memory=OBJECT_STORE_BYTES,
        min_worker_port=0,
        max_worker_port=0,
        node_manager_port=0,
        include_log_monitor=False,
    )
    _node = Node(settings, head=False)
    threading.Event().wait()


if __name__ == "__main__":
    offline.require_test_host()
    if socket.gethostname() == work.CALLER_HOST:
        run_head()
    else:
        run_node()
