"""The manual and the examples install each engine in the versions that its integration knows."""

import re
import shlex
from pathlib import Path

from tests.by_hand.vllm_cpu.install import TESTED_RELEASE

ROOT = Path(__file__).resolve().parents[3]
PATTERNS = ("README.md", "docs/**/*.md", "examples/*/*.md", "examples/*/*.py")


def list_requirements(engine):
    """Return each way in which a `pip install` names `engine`. TRL and verl bound vLLM for us."""
    texts = [file.read_text() for pattern in PATTERNS for file in ROOT.glob(pattern)]
    lines = re.findall(r"pip install ([^`\n#]+)", "\n".join(texts))
    words = [word for line in lines if engine in line for word in shlex.split(line)]
    return {word for word in words if word.startswith(engine)}


def test_vllm_is_installed_in_the_range_of_the_plug_in_up_to_the_release_that_is_checked():
    major, minor, _ = map(int, TESTED_RELEASE.split("."))
    plug_in = (ROOT / "runtime/integrations/vllm/transfer_engine.py").read_text()
    [oldest] = re.findall(rf"supports vLLM (\S+) to {major}\.{minor},", plug_in)
    assert list_requirements("vllm") == {f"vllm>={oldest},<{major}.{minor + 1}"}


def test_sglang_is_installed_in_the_release_that_is_checked_and_that_the_receiver_asks_for():
    pins = (ROOT / "tests/by_hand/sglang/requirements.txt").read_text()
    release, series = re.search(r"^sglang==((\d+\.\d+)\.\d+)$", pins, re.MULTILINE).groups()
    assert list_requirements("sglang") == {f"sglang~={release}"}
    assert f"an Engine of SGLang {series}" in (ROOT / "runtime/integrations/sglang.py").read_text()
