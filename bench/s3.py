"""Measure the rows about checkpoints on S3, with the program of `s3_job.py`."""

from __future__ import annotations

import os
import sys
from pathlib import Path

from bench import common, offline, timing
from bench.common import Figures
from bench.results import Row
from tests.support import venvs
from tests.support.real_storage import install_minio

CONNECTOR = "DCP with AWS's connector"
STAND_IN = "stand-in"
MINIO = "MinIO"
_REQUIREMENTS = ["tenacity==9.2.1", "s3torchconnectorclient==1.5.0", "s3torchconnector==1.5.0"]
_JOB_LIMIT_S = 600


def install_connector() -> Path:
    """Install AWS's connector without a second torch, and return the folder to import it from."""
    peers = os.environ.get("BENCH_PEERS") or common.ROOT / ".cache" / "bench-peers"
    folder = Path(peers, "v-s3torchconnector")
    venvs.install(folder, ["--quiet", "--no-deps", *_REQUIREMENTS], inputs=[])
    return venvs.find_site_packages(folder)


def compare_on(server: str, turns: int, upload_args: str = "") -> Figures:
    """Run a job whose worker takes the turns of both sides, where there is only loopback."""
    megabytes = timing.scale_count(400)
    program = [sys.executable, "-m", "bench.s3_job", server, str(megabytes), str(turns)]
    import_path = os.pathsep.join(map(str, [common.ROOT, install_connector()]))
    env = common.make_environment(PYTHONPATH=import_path, RUNTIME_STORAGE_UPLOAD_ARGS=upload_args)
    with common.make_workdir() as cwd:
        with common.start_process_tree(offline.wrap(program), cwd=cwd, env=env) as job:
            common.wait_for_exit(job, cwd, _JOB_LIMIT_S)
        return Figures(server, common.read_figures(cwd))


def measure_rows(turns: int = 3) -> list[Row]:
    install_minio()  # The job has no network for that.
    stand_in = compare_on(STAND_IN, turns)
    minio = compare_on(MINIO, turns)
    minio_with_crc32 = compare_on(MINIO, turns, upload_args="ChecksumAlgorithm=CRC32")
    rows = [
        ("a save, on a simulated S3 with slow connections", stand_in, "save"),
        ("a restore from that server", stand_in, "restore"),
        ("an export of the model from that server", stand_in, "export"),
        ("a save, on a local MinIO", minio, "save"),
        ("the same with CRC32", minio_with_crc32, "save"),
        ("a restore from MinIO", minio, "restore"),
        ("CPU time of a save on MinIO", minio, "save CPU"),
        ("the same with CRC32", minio_with_crc32, "save CPU"),
        ("CPU time of a restore from MinIO", minio, "restore CPU"),
    ]
    return [Row(title, figures, metric, "s", [CONNECTOR]) for title, figures, metric in rows]
