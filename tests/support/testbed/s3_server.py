"""Run an S3 server (ministack) on loopback, behind a proxy that fails on demand."""

import contextlib
import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from tests.support.testbed.waiting import wait_for
from tests.support.venvs import ROOT, install

HERE = Path(__file__).resolve().parent
CREDENTIALS = {
    "AWS_ACCESS_KEY_ID": "testkey",
    "AWS_SECRET_ACCESS_KEY": "testsecret",
    "AWS_DEFAULT_REGION": "us-east-1",
    "AWS_EC2_METADATA_DISABLED": "true",
}


@contextlib.contextmanager
def run_s3_server(folder: Path, rules: Path) -> Iterator[str]:
    """Serve objects out of `folder`, and yield the URL. `s3_proxy.py` describes the `rules`."""
    rules.write_text("")
    with run_ministack(folder) as server_port:
        command = [sys.executable, HERE / "s3_proxy.py", str(server_port), rules]
        with subprocess.Popen(command, stdout=subprocess.PIPE) as proxy:
            try:
                yield f"http://127.0.0.1:{int(proxy.stdout.readline())}"
            finally:
                proxy.kill()


@contextlib.contextmanager
def run_ministack(folder: Path) -> Iterator[int]:
    """Serve objects out of `folder` without the proxy, and yield the port."""
    venv = ROOT / "build" / "s3-server"
    requirements = HERE / "s3-requirements.txt"
    install(venv, ["-r", str(requirements)], inputs=[requirements])

    with socket.create_server(("127.0.0.1", 0)) as placeholder:
        port = placeholder.getsockname()[1]
    settings = {
        "PATH": os.environ["PATH"],
        "BIND_HOST": "127.0.0.1",
        "GATEWAY_PORT": str(port),
        "SERVICES": "s3",
        "AUTH": "true",
        "S3_PERSIST": "1",
        "S3_DATA_DIR": str(folder / "data"),
        "TMPDIR": str(folder),
        # Where ministack finds a Docker daemon, it removes containers that it takes for its own.
        "DOCKER_HOST": f"unix://{folder}/no-docker",
    }
    log = folder / "log"
    with open(log, "w") as output:
        server = subprocess.Popen(
            [venv / "bin" / "ministack"],
            cwd=folder,
            env=CREDENTIALS | settings,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
        )

    def is_listening() -> bool:
        if server.poll() is not None:
            raise RuntimeError(f"the S3 server did not start:\n{log.read_text()}")
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    try:
        wait_for(is_listening, "the S3 server")
        yield port
    finally:
        server.kill()
        server.wait()
