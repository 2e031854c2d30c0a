"""Launch the training programs of this folder, by our launcher or by torchrun."""

from pathlib import Path

MAIN = Path(__file__).parent / "programs" / "main.py"
FORKING_TORCHRUN = MAIN.with_name("forking_torchrun.py")
SETTINGS = {
    "OMP_NUM_THREADS": "1",
    "HF_HUB_OFFLINE": "1",
    # Trainer imports pyarrow, whose thread would keep the ranks from sharing that import.
    "JE_ARROW_MALLOC_CONF": "background_thread:false",
}
EXPORT_SETTINGS = "".join(f"export {name}={value}\n" for name, value in SETTINGS.items())
TORCHRUN_OPTIONS = "--standalone --local-addr 127.0.0.1 --nproc-per-node 2"
SHARE_IMPORTS = "--preload=tests.libraries.shared_imports"
LAUNCH_TIMEOUT_S = 1500


def run(shell, launcher, *tasks):
    command = f"{EXPORT_SETTINGS}{launcher} {MAIN} {' '.join(tasks)}"
    output = shell(command, timeout=LAUNCH_TIMEOUT_S)
    assert "before the workers are forked" not in output, output


RESTARTING_LAUNCHER = f"peer-runtime launch -n 2 --max-restarts 2 {SHARE_IMPORTS}"
