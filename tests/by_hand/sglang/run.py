"""Run a command with real SGLang on the CPU: `python -m tests.by_hand.sglang.run COMMAND...`.

SGLang is installed in build/sglang once. The command gets a network that has only loopback.
"""

import os
import sys
from pathlib import Path

from tests.by_hand.loopback import exec_on_loopback
from tests.support import venvs

HERE = Path(__file__).resolve().parent
MODELS = {"llama", "llama4", "qwen3_moe"}
"""The models that SGLang imports. Each of its processes would otherwise import hundreds."""


def install_sglang() -> Path:
    """Install SGLang, and return the folder to put before this environment's packages."""
    venv = venvs.ROOT / "build" / "sglang"
    requirements = HERE / "requirements.txt"
    venvs.install(venv, ["--no-deps", "-r", str(requirements)], inputs=[requirements])
    return venvs.find_site_packages(venv)


def main() -> None:
    packages = install_sglang()
    all_models = {file.stem for file in (packages / "sglang/srt/models").iterdir()}
    env = os.environ | {
        "PYTHONPATH": f"{HERE / 'stubs'}:{packages}",
        "SGLANG_DISABLED_MODEL_ARCHS": ",".join(all_models - MODELS),
        "SGLANG_USE_CPU_ENGINE": "1",
        "SGLANG_HOST_IP": "127.0.0.1",
        "GLOO_SOCKET_IFNAME": "lo",
        "TORCHDYNAMO_DISABLE": "1",
        "PYTHON_COLLECT_RARELY": "1",
        "HF_HUB_OFFLINE": "1",
        "USE_HUB_KERNELS": "0",
    }
    exec_on_loopback(sys.argv[1:], env)


if __name__ == "__main__":
    main()
