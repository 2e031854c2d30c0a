"""The entry point that vLLM calls. `tests/by_hand/vllm_weights.py` has real vLLM call it."""

import pkgutil
import sys
import tomllib

from tests.support.job import ROOT


def test_a_vllm_without_weight_transfer_starts_without_the_plug_in(monkeypatch):
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    register = pkgutil.resolve_name(project["entry-points"]["vllm.general_plugins"]["peer_runtime"])
    monkeypatch.setitem(sys.modules, "vllm.distributed.weight_transfer", None)
    assert register() is None
