"""The network namespace in which the benchmarks start Ray."""

import subprocess
import sys

import pytest

from bench import offline, workers, workers_ray
from tests.support.job import ROOT
from tests.support.needs import need_root


def run_offline(*command):
    return subprocess.run(offline.wrap(command), cwd=ROOT, capture_output=True, text=True)


def test_a_command_has_loopback_and_no_route():
    need_root()
    program = """if True:
        import socket
        from pathlib import Path

        with socket.create_server(("127.0.0.1", 0)) as server:
            socket.create_connection(server.getsockname()).close()
        print(Path("/proc/net/route").read_text().splitlines()[1:])
        print(Path.home().joinpath("ray_bootstrap_config.yaml").exists())
    """
    done = run_offline(sys.executable, "-c", program)
    assert done.stdout.splitlines() == ["[]", "True"], done.stderr


@pytest.mark.parametrize(
    ("program", "command"), [("workers_ray", "bench.offline"), ("hosts_ray", "bench hosts")]
)
def test_ray_is_not_started_where_there_is_a_network(program, command):
    need_root()
    # The network of this test is a cable whose both ends lie in the namespace.
    script = f"""
        ip link add left up type veth peer name right
        ip address add 10.99.0.1/24 dev left
        {sys.executable} -m bench.{program}
    """
    done = run_offline("sh", "-ec", script)
    assert done.returncode == 1
    assert f"start it by `python -m {command}`" in done.stderr


def test_the_program_for_ray_is_measured_on_our_side(monkeypatch):
    need_root()
    monkeypatch.setenv("BENCH_SCALE", "0.01")
    figures = workers.measure_our_ray()
    assert set(figures) == {workers_ray.CREATE, workers_ray.PUT}
