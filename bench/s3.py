"""Time a save to S3, beside boto3 sending the same bytes with eight requests at a time.

    python -m bench.s3 [--mib 64 512] [--turns 5]

One worker of a job does in turn: our `save` until it is committed, a PUT for each 16 MiB, and
boto3's multipart upload of one object. boto3 has its client and its bytes ready. The server is that
of the tests, on loopback.
"""

from __future__ import annotations

import argparse
import io
import os
import statistics
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import boto3
import numpy as np
from boto3.s3.transfer import TransferConfig

from runtime import CheckpointManager
from tests.support.testbed.s3_server import CREDENTIALS, run_ministack

BUCKET = "bench"
OBJECT_MIB = 16
AT_ONCE = 8


def empty_bucket(client: Any) -> None:
    for entry in client.list_objects_v2(Bucket=BUCKET).get("Contents", []):
        client.delete_object(Bucket=BUCKET, Key=entry["Key"])


def measure(client: Any, mib: int, turns: int) -> None:
    """Send `mib` MiB in each of the three ways in turn, and print the ratios of their speeds."""
    generator = np.random.default_rng(0)
    bodies = [generator.bytes(OBJECT_MIB << 20) for _ in range(mib // OBJECT_MIB)]
    state = {"weights": [np.frombuffer(body, np.uint8) for body in bodies]}
    whole = b"".join(bodies)
    transfer = TransferConfig(multipart_chunksize=OBJECT_MIB << 20, max_concurrency=AT_ONCE)
    manager = CheckpointManager(f"s3://{BUCKET}/ours")

    def save(turn: int) -> None:
        manager.save(state, turn).committed.result()

    def put_object(number: int) -> None:
        client.put_object(Bucket=BUCKET, Key=f"peer/{number}", Body=bodies[number])

    def put_objects(turn: int) -> None:
        with ThreadPoolExecutor(AT_ONCE) as pool:
            list(pool.map(put_object, range(len(bodies))))

    def upload_in_parts(turn: int) -> None:
        client.upload_fileobj(io.BytesIO(whole), BUCKET, "peer/whole", Config=transfer)

    sides = [save, put_objects, upload_in_parts]
    seconds: dict[object, list[float]] = {side: [] for side in sides}
    for turn in range(turns + 1):
        for side in sides:
            begun = time.perf_counter()
            side(turn)
            seconds[side].append(time.perf_counter() - begun)
            empty_bucket(client)
        sides.append(sides.pop(0))

    for name, peer in [("parallel PUTs", put_objects), ("multipart upload", upload_in_parts)]:
        pairs = zip(seconds[peer], seconds[save], strict=True)
        first, *later = (theirs / ours for theirs, ours in pairs)
        print(
            f"{mib} MiB, our speed / that of {name}: first save {first:.2f}, "
            f"later {statistics.median(later):.2f} ({min(later):.2f} to {max(later):.2f})"
        )


def main() -> None:
    """Parse the options, become a worker of a job, start the server, and measure."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--mib", type=int, nargs="+", default=[64, 512])
    parser.add_argument("--turns", type=int, default=5)
    options = parser.parse_args()
    if "RUNTIME_ROLE" not in os.environ:
        launch = [sys.executable, "-m", "runtime.launch", "-q", "-m", "bench.s3"]
        os.execv(sys.executable, [*launch, *sys.argv[1:]])
    with tempfile.TemporaryDirectory() as folder, run_ministack(Path(folder)) as port:
        os.environ.update(CREDENTIALS, AWS_ENDPOINT_URL=f"http://127.0.0.1:{port}")
        client = boto3.client("s3")
        client.create_bucket(Bucket=BUCKET)
        for mib in options.mib:
            measure(client, mib, options.turns)


if __name__ == "__main__":
    main()
