"""Time checkpoints on S3 in turns: `python -m bench.s3_job SERVER MEGABYTES TURNS`.

This starts the server, and then a job of one worker, which runs both sides. AWS's connector may ask
a cloud's metadata address, so the program runs only where loopback is the sole network.
"""

from __future__ import annotations

import os
import ssl
import subprocess
import sys
import time
import warnings
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import psutil
from botocore.httpsession import get_cert_path

from bench import offline, s3_stand_in, timing
from bench.s3 import CONNECTOR, STAND_IN
from tests.support.real_storage import install_minio
from tests.support.testbed.s3_server import CREDENTIALS
from tests.support.testbed.waiting import wait_for

BUCKET = "bench"
OUR_PATH = f"s3://{BUCKET}/ours"
REGION = CREDENTIALS["AWS_DEFAULT_REGION"]
LAYERS = 16
LAYER_SHAPES = {
    "q": (1, 1),
    "k": (0.5, 1),
    "v": (0.5, 1),
    "o": (1, 1),
    "gate": (10 / 3, 1),
    "up": (10 / 3, 1),
    "down": (1, 10 / 3),
    "norm1": (1,),
    "norm2": (1,),
}
"""The tensors of one layer of a Llama, in multiples of its width."""

State = dict[str, Any]


def make_state(megabytes: int, make_tensor: Callable[..., Any]) -> State:
    """Return the weights of a Llama and the moments of AdamW, of about this size together."""
    # A parameter takes 12 bytes. A layer has 13 squares of the width, and the two ends have 16.
    width = round((megabytes * 1e6 / 12 / (13 * LAYERS + 16)) ** 0.5)
    shapes = {"embed": [8 * width, width], "head": [8 * width, width]}
    for layer in range(LAYERS):
        for name, factors in LAYER_SHAPES.items():
            shapes[f"layers.{layer}.{name}"] = [round(width * factor) for factor in factors]
    return {
        part: {name: make_tensor(shape) for name, shape in shapes.items()}
        for part in ("model", "exp_avg", "exp_avg_sq")
    }


class Ours:
    """A `CheckpointManager`, whose saves also remove the step before."""

    def __init__(self) -> None:
        import runtime

        self._manager = runtime.CheckpointManager(OUR_PATH, keep_last_n=1)

    def save(self, state: State, step: int) -> None:
        self._manager.save(state, step).committed.result()

    def restore(self, state: State, step: int) -> None:
        self._manager.restore(state)

    def export(self, state: State, step: int) -> None:
        self._manager.export("ours.safetensors", key="model")


class Connector:
    """DCP with AWS's connector. Its public classes take no endpoint, so they get a client."""

    def __init__(self) -> None:
        from s3torchconnector import S3ClientConfig
        from s3torchconnector._s3client import S3Client

        config = S3ClientConfig(force_path_style=True)
        url = os.environ["AWS_ENDPOINT_URL"]
        self._client = S3Client(REGION, endpoint=url, s3client_config=config)

    def _open(self, storage_class: Any, step: int) -> Any:
        storage = storage_class(REGION, f"s3://{BUCKET}/connector/{step}")
        storage.fs._client = self._client
        return storage

    def save(self, state: State, step: int) -> None:
        import torch.distributed.checkpoint as dcp
        from s3torchconnector.dcp import S3StorageWriter

        dcp.save(state, storage_writer=self._open(S3StorageWriter, step))

    def restore(self, state: State, step: int) -> None:
        import torch.distributed.checkpoint as dcp
        from s3torchconnector.dcp import S3StorageReader

        dcp.load(state, storage_reader=self._open(S3StorageReader, step))

    def export(self, state: State, step: int) -> None:
        import torch
        from safetensors.torch import save_file

        model = {name: torch.empty_like(tensor) for name, tensor in state["model"].items()}
        self.restore({"model": model}, step)
        save_file(model, "connector.safetensors")
        with open("connector.safetensors") as file:
            os.fsync(file.fileno())


def find_own_processes() -> list[psutil.Process]:
    """Return this worker and its checkpoint writer, which is a child of the agent."""
    last_arguments = [OUR_PATH, str(os.getpid())]
    writers = [
        process
        for process in psutil.process_iter(["cmdline"])
        if (process.info["cmdline"] or [])[-2:] == last_arguments
    ]
    assert writers, "the writer's CPU time would be missing"
    return [psutil.Process(), *writers]


def measure(server: str, megabytes: int, turns: int) -> None:
    """Run the turns of both sides in this worker, and write their figures."""
    import boto3
    import torch

    warnings.simplefilter("ignore")
    boto3.client("s3").create_bucket(Bucket=BUCKET)
    sides: dict[str, Ours | Connector] = {"runtime": Ours(), CONNECTOR: Connector()}
    # A small save and restore take the imports, and the start of our writer, out of the figures.
    for side in sides.values():
        side.save({"weight": torch.zeros(8)}, 0)
        side.restore({"weight": torch.zeros(8)}, 0)
    processes = find_own_processes()
    figures: dict[str, dict[str, list[float]]] = {name: defaultdict(list) for name in sides}

    def read_cpu_time() -> float:
        return sum(sum(process.cpu_times()[:2]) for process in processes)

    def time_task(name: str, task: str, state: State, step: int) -> None:
        cpu_time_before = read_cpu_time()
        began = time.perf_counter()
        getattr(sides[name], task)(state, step)
        figures[name][task].append(time.perf_counter() - began)
        figures[name][f"{task} CPU"].append(read_cpu_time() - cpu_time_before)

    state = make_state(megabytes, torch.rand)
    for step in range(1, turns + 1):
        for name in sides if step % 2 else reversed(sides):
            time_task(name, "save", state, step)
            restored = make_state(megabytes, torch.zeros)
            time_task(name, "restore", restored, step)
            for part, tensors in state.items():
                assert all(torch.equal(tensors[key], restored[part][key]) for key in tensors)
            if server == STAND_IN:
                time_task(name, "export", state, step)
    timing.write_figures(figures)


@contextmanager
def serve_stand_in() -> Iterator[dict[str, str]]:
    """Run the stand-in on threads of this process, and yield the variables that lead to it."""
    # Over TLS, boto3 leaves out the SHA-256 of each body. Here it would cost only our side.
    config = Path("aws-config").resolve()
    config.write_text("[default]\ns3 =\n  payload_signing_enabled = false\n")
    with s3_stand_in.serve() as url:
        yield {"AWS_ENDPOINT_URL": url, "AWS_CONFIG_FILE": str(config)}


@contextmanager
def serve_minio() -> Iterator[dict[str, str]]:
    """Run MinIO with TLS, and yield the variables that lead to it."""
    certificate = Path("certs", "public.crt").resolve()
    certificate.parent.mkdir()
    request = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=bench"]
    request += ["-addext", "subjectAltName=IP:127.0.0.1"]
    subprocess.run([*request, "-keyout", "certs/private.key", "-out", certificate], check=True)

    # Users trust the usual bundle, which takes far longer to parse than one certificate.
    usual_bundle = Path(get_cert_path(verify=True))
    bundle = Path("bundle.pem").resolve()
    bundle.write_bytes(usual_bundle.read_bytes() + certificate.read_bytes())

    address = "127.0.0.1:9000"
    command = [install_minio(), "server", "--quiet", "--certs-dir=certs", f"--address={address}"]
    settings = {
        "MINIO_UPDATE": "off",
        "MINIO_BROWSER": "off",
        "MINIO_ROOT_USER": CREDENTIALS["AWS_ACCESS_KEY_ID"],
        "MINIO_ROOT_PASSWORD": CREDENTIALS["AWS_SECRET_ACCESS_KEY"],
    }
    url = f"https://{address}"
    context = ssl.create_default_context(cafile=certificate)

    def is_ready() -> bool:
        with suppress(OSError), urlopen(f"{url}/minio/health/cluster", context=context):
            return True
        return False

    with subprocess.Popen([*command, "data"], env=os.environ | settings) as server:
        try:
            wait_for(is_ready, "MinIO")
            trust = dict.fromkeys(("AWS_CA_BUNDLE", "SSL_CERT_FILE"), str(bundle))
            yield {"AWS_ENDPOINT_URL": url, **trust}
        finally:
            server.kill()


def main() -> int:
    offline.require_isolation()
    server, megabytes, turns = sys.argv[1:]
    is_worker = "RUNTIME_ROLE" in os.environ  # The launch below runs this module again.
    if is_worker:
        measure(server, int(megabytes), int(turns))
        return 0
    os.environ.update(CREDENTIALS, no_proxy="127.0.0.1", NO_PROXY="127.0.0.1")
    launch = [sys.executable, "-m", "runtime.launch", "-q", "-m", "bench.s3_job", *sys.argv[1:]]
    serve = serve_stand_in if server == STAND_IN else serve_minio
    with serve() as variables:
        return subprocess.call(launch, env=os.environ | variables)


if __name__ == "__main__":
    sys.exit(main())
