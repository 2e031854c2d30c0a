"""Run Ray's side of `bench.calls`."""

from __future__ import annotations

from typing import Any

from bench import calls_work as work
from bench import offline, timing


class RayServer:
    """The actor that answers the calls."""

    def echo(self, number: int) -> int:
        return number

    def add_up(self, array: Any) -> int:
        return work.add_up(array)


def measure() -> dict[str, float]:
    import ray

    ray.init(num_cpus=1, include_dashboard=False, _node_ip_address="127.0.0.1")
    server = ray.remote(RayServer).remote()
    figures = work.measure_blocking_calls(
        lambda number: ray.get(server.echo.remote(number)),
        lambda numbers: ray.get([server.echo.remote(number) for number in numbers]),
        lambda: ray.get(server.add_up.remote(work.ARRAY)),
    )
    ray.shutdown()
    return figures


if __name__ == "__main__":
    offline.require_isolation()
    timing.write_figures(measure())
