"""Time the creation of a mesh of Monarch's actors, as `workers_ray.py` times that of Ray's."""

from __future__ import annotations

import time

from monarch.actor import Actor, endpoint, shutdown_context, this_host

from bench import offline, timing
from bench.workers_ray import CREATE, WORKERS


class MonarchWorker(Actor):
    """The actor of each process."""

    @endpoint
    def echo(self, number: int) -> int:
        return number


def measure() -> dict[str, float]:
    # This starts Monarch, as `ray.init` starts Ray.
    host = this_host()
    host.initialized.get()

    began = time.perf_counter()
    mesh = host.spawn_procs({"workers": WORKERS}).spawn("workers", MonarchWorker)
    answers = mesh.echo.call(1).get()
    assert list(answers.values()) == [1] * WORKERS
    figures = {CREATE: time.perf_counter() - began}
    shutdown_context().get()
    return figures


if __name__ == "__main__":
    offline.require_isolation()
    timing.write_figures(measure())
