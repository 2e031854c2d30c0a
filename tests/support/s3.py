"""Give tests a bucket on a real S3 server that fails on demand."""

import gc
import itertools
import threading
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from tests.support.testbed.s3_server import CREDENTIALS, run_s3_server

_bucket_numbers = itertools.count()


@dataclass
class Bucket:
    bucket: str
    client: Any
    rules: Path

    @property
    def url(self) -> str:
        return f"s3://{self.bucket}"

    def fail(self, rules: str) -> None:
        """Make requests fail by these rules, which `testbed/s3_proxy.py` describes."""
        self.rules.write_text(rules)

    def left(self) -> list[str]:
        """Return the keys of all objects and of all unfinished uploads."""
        objects = self.client.list_objects_v2(Bucket=self.bucket).get("Contents", [])
        uploads = self.client.list_multipart_uploads(Bucket=self.bucket).get("Uploads", [])
        return sorted(entry["Key"] for entry in objects + uploads)


# Give each file a server of its own, since `test_starter.py` kills all descendants of pytest.
@pytest.fixture(scope="module")
def s3_server(tmp_path_factory):
    """Provide the URL of the server, and the file with the rules of its faults."""
    folder = tmp_path_factory.mktemp("s3")
    rules = folder / "rules"
    with run_s3_server(folder, rules) as url:
        yield url, rules


@pytest.fixture
def s3(s3_server, monkeypatch):
    """Provide a new bucket, and set the variables that lead boto3 to it."""
    import boto3

    url, rules = s3_server
    monkeypatch.setenv("AWS_ENDPOINT_URL", url)
    for name, value in CREDENTIALS.items():
        monkeypatch.setenv(name, value)

    # Remember every client, also the product's, since its idle sockets would count as a leak.
    clients = []
    make_client = boto3.Session.client

    def make_and_remember(*args, **kwargs):
        clients.append(make_client(*args, **kwargs))
        return clients[-1]

    monkeypatch.setattr(boto3.Session, "client", make_and_remember)

    bucket = Bucket(f"bucket{next(_bucket_numbers)}", boto3.Session().client("s3"), rules)
    bucket.client.create_bucket(Bucket=bucket.bucket)
    yield bucket
    bucket.fail("")
    # A dataset may still be fetching ahead, which would open a socket after the clients are closed.
    for thread in threading.enumerate():
        if thread.name == "dataset-prefetch":
            thread.join()
    for client in clients:
        client.close()
    gc.collect()  # a pool closes its sockets when it is collected
