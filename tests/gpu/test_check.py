"""`peer-runtime check` on one machine with stand-in GPUs."""

import socket

import pytest

from tests.support.checking import PATIENT, Report, check_here, faulty_env
from tests.support.gpus import standin_env

pytestmark = pytest.mark.timeout(600)


@pytest.mark.parametrize(
    ("gpus", "where", "all_reduce"),
    [
        (1, "cuda:0", "ok: NCCL starts"),
        (2, "each of 2 GPUs", "ok: NCCL, 2 ranks"),
        (8, "each of 8 GPUs", "ok: NCCL, 8 ranks"),
    ],
)
def test_every_gpu_is_tested_and_the_report_has_no_secrets(tmp_path, gpus, where, all_reduce):
    env = standin_env(gpus) | {"HF_TOKEN": "hush", "NCCL_PLUGIN_TOKEN": "hush"}
    done = check_here(tmp_path, "--json", "-x", "NCCL_ALGO=Ring", *PATIENT, env=env)
    report = Report(done)

    assert report.failures() == {}
    assert report.code == 0
    assert report.line("GPUs").startswith(f"ok: {gpus} x ")
    assert report.line("tensor in a call") == f"ok: bit for bit from {where}"
    assert report.line("checkpoint") == f"ok: two saves restored bit for bit on {where}"
    assert report.line("all-reduce in a host").startswith(all_reduce)
    assert '"NCCL_ALGO": "Ring"' in done.stdout
    assert "hush" not in done.stdout


def test_a_wrong_sum_fails_the_all_reduce_only(tmp_path):
    env = faulty_env(2, {socket.gethostname(): {"all_reduce": "wrong"}})
    report = Report(check_here(tmp_path, "--json", *PATIENT, env=env))

    assert report.code == 1
    assert list(report.failures()) == [("all-reduce in a host", "localhost")]
    assert "gave a wrong sum" in report.line("all-reduce in a host")


def test_gpus_that_torch_cannot_use_are_a_failure(tmp_path):
    env = faulty_env(2, {socket.gethostname(): {"cpu_build": True}})
    report = Report(check_here(tmp_path, "--json", *PATIENT, env=env))

    assert report.code == 1
    assert list(report.failures()) == [("GPUs", "localhost")]
    assert "has 2, but torch can use none: Torch not compiled with CUDA" in report.line("GPUs")
    assert report.line("all-reduce in a host").startswith("ok: gloo")
