"""`peer-runtime check` on this machine, which has no GPU."""

import os
import re
import signal
import subprocess
import time
import uuid
from pathlib import Path

import pytest

from tests.support import processes
from tests.support.checking import CHECK, PATIENT, check_here

pytestmark = pytest.mark.timeout(400)
NO_GPUS = {"CUDA_VISIBLE_DEVICES": ""}


def test_a_machine_without_gpus_passes_over_gloo_and_keeps_nothing(tmp_path):
    (tmp_path / "shared").mkdir()
    done = check_here(tmp_path, *PATIENT, "--storage=shared", env=NO_GPUS)

    assert done.returncode == 0, done.stdout + done.stderr
    assert re.search(r"GPUs +ok +localhost +none.*the CPU and gloo", done.stdout)
    assert re.search(r"checkpoint +ok +localhost +two saves restored", done.stdout)
    assert re.search(r"storage +ok +localhost +two saves restored", done.stdout)
    assert os.listdir(tmp_path / "shared") == []
    assert re.search(r"in a host +ok .* GB/s bus bandwidth \(gloo, 2 ranks", done.stdout)
    assert re.search(
        r"weights in a host +ok .* GB/s a receiver \(\d+ MiB, bit for bit", done.stdout
    )
    assert done.stdout.splitlines()[-1].startswith("passed")
    assert not (tmp_path / ".runtime").exists()


def test_ctrl_c_shows_what_is_known_and_leaves_nothing(tmp_path):
    marker = uuid.uuid4().hex
    env = os.environ | NO_GPUS | {"HOME": str(tmp_path), "MARKER": marker}
    job_folders = Path(os.environ["RUNTIME_TMPDIR"])
    with subprocess.Popen([*CHECK, *PATIENT], env=env, stdout=subprocess.PIPE, text=True) as check:
        while not list(job_folders.glob("*/*/logs/*/*")):
            assert check.poll() is None
            time.sleep(0.01)
        check.send_signal(signal.SIGINT)
        table, _ = check.communicate()

    assert check.returncode == -signal.SIGINT
    assert re.search(r"versions +ok", table)
    assert "FAILED" not in table
    assert table.splitlines()[-1].startswith("stopped by SIGINT")
    assert processes.with_marker(marker) == []
    assert list(job_folders.glob("*/*/logs")) == []


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--hosts a,,b", "an empty name"),
        ("--hostfile missing", "cannot read missing"),
        ("--launcher slurm", "inside an allocation"),
        ("--step-timeout 0", "no number of seconds above 0"),
        ("--detach", "unrecognized arguments: --detach"),
    ],
)
def test_wrong_options_are_refused(tmp_path, words, message):
    done = check_here(tmp_path, *words.split())

    assert (done.returncode, done.stdout) == (2, "")
    assert message in done.stderr
