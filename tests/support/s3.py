"""The testbed's S3 server on loopback, behind its proxy that fails on demand."""

import gc
import itertools
import socket
import subprocess
import time
from types import SimpleNamespace

import pytest

from tests.support.hosts import find_testbed

_buckets = itertools.count()


@pytest.fixture(scope="session")
def s3_server(tmp_path_factory):
    if (testbed := find_testbed()) is None:
        pytest.skip("there is no testbed beside the project")
    folder = tmp_path_factory.mktemp("s3")
    with socket.create_server(("127.0.0.1", 0)) as a, socket.create_server(("127.0.0.1", 0)) as b:
        behind, front = (f"127.0.0.1:{one.getsockname()[1]}" for one in (a, b))
        address = b.getsockname()
    server = [testbed.with_name("s3-server"), "--addr", behind, "--dir", folder / "data"]
    with subprocess.Popen(
        [testbed.with_name("s3-faults"), front, behind, folder / "rules"]
    ) as proxy:
        try:
            subprocess.run([*server, "start"], check=True)
            while proxy.poll() is None:
                with socket.socket() as probe:
                    if not probe.connect_ex(address):
                        break
                time.sleep(0.05)
            yield f"http://{front}", folder / "rules"
        finally:
            proxy.kill()
            subprocess.run([*server, "stop"], check=True)


@pytest.fixture
def s3(s3_server, monkeypatch):
    """A new `bucket`, with the variables that lead there. `fail(rules)`; `left()`: all objects and uploads."""
    import boto3

    env = {
        "ENDPOINT_URL": s3_server[0],
        "ACCESS_KEY_ID": "testkey",
        "SECRET_ACCESS_KEY": "testsecret",
        "DEFAULT_REGION": "us-east-1",
    }
    for name, value in env.items():
        monkeypatch.setenv(f"AWS_{name}", value)
    clients, make = [], boto3.Session.client
    monkeypatch.setattr(
        boto3.Session,
        "client",
        lambda *args, **more: clients.append(make(*args, **more)) or clients[-1],
    )
    client, bucket = boto3.Session().client("s3"), f"bucket{next(_buckets)}"
    client.create_bucket(Bucket=bucket)

    def left():
        found = client.list_objects_v2(Bucket=bucket) | client.list_multipart_uploads(Bucket=bucket)
        return sorted(one["Key"] for kind in ("Contents", "Uploads") for one in found.get(kind, ()))

    yield SimpleNamespace(
        bucket=bucket, url=f"s3://{bucket}", client=client, fail=s3_server[1].write_text, left=left
    )
    s3_server[1].write_text("")
    for one in clients:
        one.close()
    gc.collect()  # a pool closes its sockets when it is collected
