"""A client of S3 parses a bundle of certificates once, and again when the file has changed."""

import ssl
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
from botocore.httpsession import get_cert_path

from runtime.storage import s3_certificates, s3_client
from runtime.storage.store import StoreAddress
from tests.support.testbed.s3_server import CREDENTIALS

END = "-----END CERTIFICATE-----\n"


@pytest.fixture
def loads(monkeypatch):
    """Return a list of the files that any TLS context has really loaded."""
    loaded = []
    load = ssl.SSLContext.load_verify_locations

    def note_and_load(context, cafile, *args):
        loaded.append(cafile)
        load(context, cafile, *args)

    monkeypatch.setattr(ssl.SSLContext, "load_verify_locations", note_and_load)
    return loaded


@pytest.fixture(params=[None, "http://127.0.0.1:2"], ids=["direct", "proxy"])
def context(request, monkeypatch, loads):
    """Return the TLS context that a new client would give to its connections."""
    for name, value in CREDENTIALS.items():
        monkeypatch.setenv(name, value)
    url = "https://127.0.0.1:1"
    client = s3_client._make_boto_client(StoreAddress("s3://bucket", endpoint_url=url))
    manager = client._endpoint.http_session._get_connection_manager(url, request.param)
    return manager.connection_pool_kw["ssl_context"]


def test_a_bundle_is_parsed_once_for_each_content(context, loads, tmp_path):
    with open(get_cert_path(True)) as usual_bundle:
        first, second, *_ = usual_bundle.read().split(END)
    bundle = tmp_path / "bundle.pem"

    def connect(_=None):
        context.load_verify_locations(str(bundle), None, None)  # urllib3 does this.
        return context.cert_store_stats()["x509"]

    bundle.write_text(first + END)
    with ThreadPoolExecutor(8) as threads:
        assert set(threads.map(connect, range(32))) == {1}
    assert len(loads) == 1

    bundle.write_text(second + END)
    assert connect() == connect() == 2
    assert len(loads) == 2

    bundle.write_text("no certificate")
    for _ in range(2):
        with pytest.raises(ssl.SSLError):
            connect()
    bundle.unlink()
    with pytest.raises(FileNotFoundError):
        connect()
    assert context.verify_mode == ssl.CERT_REQUIRED


def test_a_client_without_the_private_names_is_left_alone(monkeypatch, caplog):
    monkeypatch.setattr(s3_certificates._LOADING_ONCE, "_has_warned", False)
    client = SimpleNamespace()
    s3_certificates.load_certificates_once(client)
    assert not vars(client)
    assert "each connection takes more CPU time" in caplog.text
