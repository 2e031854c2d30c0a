"""Check real vLLM's answers after updates. `tox -e vllm` runs this, and the programs assert."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.timeout(1800)


def run_program(name, *arguments):
    subprocess.run([sys.executable, "-m", f"tests.by_hand.{name}", *arguments], check=True)


def test_updates_of_two_tensor_parallel_ranks():
    run_program("vllm_weights", "async", "--tiny=qwen2", "--tensor-parallel-size=2")


def test_updates_of_a_mixture_of_experts():
    run_program("vllm_weights", "llm", "--tiny=qwen3_moe")


def test_updates_of_a_server_that_reloads_layer_by_layer(monkeypatch):
    # This was the default up to vLLM 0.34. The other tests use direct reloading.
    monkeypatch.setenv("VLLM_RELOAD_MODE", "layerwise")
    run_program("vllm_weights", "server", "--tiny=qwen2")


def test_in_flight_updates_of_a_server_token_by_token(tmp_path):
    run_program("make_tiny_player", tmp_path)
    run_program("vllm_in_flight", tmp_path)


def test_updates_of_an_adapter():
    run_program("vllm_adapter", "async", "--tiny=qwen2")


def test_sharded_updates(tmp_path):
    launch = [sys.executable, "-m", "runtime.launch", "--nproc-per-node=2", f"--log-dir={tmp_path}"]
    subprocess.run([*launch, "tests/by_hand/vllm_slices/check_engine.py"], check=True)
