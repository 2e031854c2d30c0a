"""Test the emulation itself: NCCL's kernel, CUDA IPC, and what the capture of a graph forbids."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.mock_cuda import mock_cuda_env, other_nccl_env

PROGRAM = Path(__file__).parent / "programs" / "collectives.py"

# Ranks 0 and 1 share a host and these variables. Rank 2 is on another host, behind sockets.
VARIABLES_BY_TRANSPORT = {
    "P2P/CUMEM": {},
    "P2P/IPC": {"NCCL_CUMEM_ENABLE": "0"},
    "SHM": {"NCCL_P2P_DISABLE": "1"},
}


@pytest.mark.parametrize("transport", VARIABLES_BY_TRANSPORT)
def test_collectives_sends_and_receives_are_exact(launch, transport):
    variables = [json.dumps({"NCCL_HOSTID": host}) for host in ("first", "first", "second")]
    env = mock_cuda_env(3) | VARIABLES_BY_TRANSPORT[transport] | {"NCCL_DEBUG": "INFO"}
    job = launch("-n", "3", "--preload", "torch", PROGRAM, *variables, env=env)
    assert job.wait(300) == 0, job.describe()
    assert job.out.count("] passed") == 3
    assert f"via {transport}" in job.out
    assert "via NET/Socket" in job.out


def test_memory_is_shared_by_ipc_only_on_its_own_gpu():
    subprocess.run([sys.executable, PROGRAM.with_name("ipc.py")], env=mock_cuda_env(2), check=True)


def test_a_capture_forbids_calls_by_its_mode_and_that_of_the_thread():
    program = PROGRAM.with_name("capture_modes.py")
    subprocess.run([sys.executable, program], env=mock_cuda_env(1), check=True)


def test_a_copy_on_another_thread_ruins_torchs_capture_unless_a_mode_allows_it():
    program = PROGRAM.with_name("captured_graph.py")
    subprocess.run([sys.executable, program], env=mock_cuda_env(1), check=True)


def test_an_unknown_release_of_nccl_is_refused_with_one_message(write, tmp_path):
    mock_cuda_env(1)
    source = write("nccl.c", "int ncclGetVersion(int* version) { *version = 29901; return 0; }")
    library = tmp_path / "libnccl.so.2"
    subprocess.run(["gcc", "-shared", "-fPIC", source, "-o", library], check=True)

    with pytest.raises(pytest.fail.Exception) as refusal:
        other_nccl_env(library)
    assert str(refusal.value) == (
        f"mock CUDA: NCCL 2.99.1 is not emulated yet ({library}). "
        "tests/support/mock_cuda/README.md says how to add a release."
    )
