"""Uploads in parts and downloads into memory, with servers that differ in their checksums."""

import base64
import gc
import hashlib
import random
import threading
import zlib
from types import SimpleNamespace

import pytest
from botocore import xform_name
from botocore.awsrequest import AWSResponse
from botocore.compat import ensure_bytes

from runtime import CheckpointManager
from runtime.storage import s3 as s3_store
from runtime.storage import s3_body, s3_client
from runtime.storage.store import StoreAddress, put
from tests.unit.checkpoint.saves import save as save_on_threads

DATA = random.Random(0).randbytes(5500)
CRC32 = "x-amz-checksum-crc32"


@pytest.fixture(autouse=True)
def small_parts(monkeypatch):
    monkeypatch.setattr(s3_store, "PART_BYTES", 1000)
    monkeypatch.setattr("botocore.endpoint.time", SimpleNamespace(sleep=lambda seconds: None))


def intercept(monkeypatch, operation, look):
    """Show each such request to `look`. If that returns an answer, the server is not asked."""
    make_client = s3_client._make_boto_client

    def make_watched_client(address):
        client = make_client(address)
        client.meta.events.register_last("before-send.s3.*", on_request)
        return client

    def on_request(request, event_name, **_):
        return look(request) if event_name.endswith(f".{operation}") else None

    monkeypatch.setattr(s3_client, "_make_boto_client", make_watched_client)


def compute_checksums(data):
    digests = {
        CRC32: zlib.crc32(data).to_bytes(4, "big"),
        "Content-MD5": hashlib.md5(data).digest(),
    }
    return {header: base64.b64encode(digest) for header, digest in digests.items()}


@pytest.mark.parametrize(
    ("host", "is_amazon"),
    [
        ("s3.amazonaws.com", True),
        ("s3-fips.dualstack.us-gov-west-1.amazonaws.com", True),
        ("s3.cn-north-1.amazonaws.com.cn", True),
        ("s3express-usw2-az1.us-west-2.amazonaws.com", True),
        ("bucket.vpce-1a2b-3c4d.s3.us-east-1.vpce.amazonaws.com", True),
        ("s3-gateway-12.us-east-1.elb.amazonaws.com", False),
        ("s3-gateway-12.elb.us-east-1.amazonaws.com", False),
        ("s3.us-east-1.example.com", False),
    ],
)
def test_amazons_own_endpoints_are_known(host, is_amazon):
    assert bool(s3_client._AMAZON_HOST.fullmatch(host)) == is_amazon


@pytest.mark.parametrize("scheme", ["http", "https"])
@pytest.mark.parametrize("operation", ["PutObject", "UploadPart"])
@pytest.mark.parametrize("header", [CRC32, "Content-MD5"])
def test_a_body_has_one_checksum_and_is_signed_only_without_tls(
    s3, monkeypatch, header, operation, scheme
):
    sent = []

    def record(request):
        sent.append(request.headers)
        return AWSResponse("", 200, {}, SimpleNamespace(stream=list))

    intercept(monkeypatch, operation, record)
    address = StoreAddress(s3.url, endpoint_url=f"{scheme}://127.0.0.1:1")
    arguments = {"ChecksumAlgorithm": "CRC32"} if header == CRC32 else {}
    if operation == "UploadPart":
        arguments |= {"UploadId": "1", "PartNumber": 1}
    [body] = s3_body.cut_into_parts([DATA[:1], b"", DATA[1:]], len(DATA))
    s3_client.S3Client(address, s3.bucket).upload(xform_name(operation), body, Key="x", **arguments)

    [headers] = sent
    checksums = compute_checksums(DATA)
    assert [name for name in checksums if name in headers] == [header]
    assert ensure_bytes(headers[header]) == checksums[header]
    signed = hashlib.sha256(DATA).hexdigest() if scheme == "http" else "UNSIGNED-PAYLOAD"
    assert ensure_bytes(headers["X-Amz-Content-SHA256"]) == signed.encode()


@pytest.mark.parametrize("algorithm", ["CRC32", "SHA256"])
def test_parts_carry_the_declared_checksum(s3, monkeypatch, algorithm):
    sent = []
    intercept(monkeypatch, "UploadPart", lambda request: sent.append(request.headers))
    store = s3_store.S3Store(StoreAddress(s3.url, upload_args=f"ChecksumAlgorithm={algorithm}"))
    put(store, "x", [DATA])
    assert store.read("x") == DATA
    assert [f"x-amz-checksum-{algorithm}" in headers for headers in sent] == [True] * 6


@pytest.mark.parametrize("error", [NotImplementedError, FileNotFoundError])
def test_an_error_of_the_client_is_not_taken_for_a_renewal_of_keys(s3, monkeypatch, error):
    attempts = []

    def fail(request):
        attempts.append(request.url)
        raise error

    intercept(monkeypatch, "PutObject", fail)
    with pytest.raises(OSError, match=f"Errno 5. {error.__name__}"):
        put(s3_store.S3Store(StoreAddress(s3.url)), "x", [b"x"])
    assert len(attempts) == 1


def refuse_first_requests(monkeypatch, operation, count):
    """Answer the first requests as S3 does for a conflict. Return the URLs of all requests."""
    urls = []

    def answer(request):
        urls.append(request.url)
        body = b"<Error><Code>ConditionalRequestConflict</Code></Error>"
        conflict = AWSResponse("", 409, {}, SimpleNamespace(stream=lambda: [body]))
        return conflict if len(urls) <= count else None

    intercept(monkeypatch, operation, answer)
    monkeypatch.setattr(s3_client._jitter_random, "uniform", lambda *_: 0)
    return urls


@pytest.mark.parametrize(
    ("operation", "data", "uploads"),
    [("PutObject", b"small", 1), ("CompleteMultipartUpload", DATA, 3)],
    ids=["one request", "parts"],
)
def test_a_conflict_is_retried_and_a_multipart_upload_begins_anew(
    s3, monkeypatch, operation, data, uploads
):
    urls = refuse_first_requests(monkeypatch, operation, 2)
    store = s3_store.S3Store(StoreAddress(s3.url))
    put(store, "x", [data], replace=False)
    assert (store.read("x"), len(urls), len(set(urls))) == (data, 3, uploads)


def test_a_checkpoint_is_saved_through_conflicts(s3, monkeypatch):
    refuse_first_requests(monkeypatch, "PutObject", 3)
    manager = CheckpointManager(s3.url)
    manager.save_sync(b"small", 1)
    assert manager.load_sync(1) == b"small"


@pytest.mark.parametrize("kind", ["state", "bytes"])
def test_a_checkpoint_in_parts_is_uploaded_anew_after_a_conflict(s3, monkeypatch, kind):
    urls = refuse_first_requests(monkeypatch, "CompleteMultipartUpload", 2)
    manager = CheckpointManager(s3.url)
    if kind == "state":
        assert save_on_threads("", DATA, store=s3_store.S3Store(StoreAddress(s3.url))) == ""
        assert manager.restore() == DATA
    else:
        manager.save_sync(DATA, 1)
        assert manager.load_sync(1) == DATA
    assert len(urls) == len(set(urls)) == 3


def test_parts_are_sent_together(s3, monkeypatch):
    together = threading.Barrier(3, timeout=30)
    arrivals = []

    def meet(request):
        arrivals.append(together.wait())

    intercept(monkeypatch, "UploadPart", meet)
    monkeypatch.setenv("RUNTIME_STORAGE_CONNECTIONS", "3")
    CheckpointManager(s3.url).save_sync(DATA, 1)
    assert len(arrivals) == 6


@pytest.mark.parametrize(("compression", "expected"), [(None, 32), ("gzip", 8)])
def test_fewer_compressed_parts_are_in_memory_at_once(s3, monkeypatch, compression, expected):
    numbers_of_threads = []

    def record(transfer, parts, threads, overtaking):
        numbers_of_threads.append(threads)
        return map(transfer, parts)

    monkeypatch.setattr(s3_store, "map_on_threads", record)
    CheckpointManager(s3.url, compression=compression).save_sync(DATA, 1)
    assert numbers_of_threads[0] == expected


def test_a_refused_part_lowers_the_number_of_connections(s3):
    store = s3_store.S3Store(StoreAddress(s3.url, connections=32))
    s3.fail("PUT * 503 2")
    put(store, "x", [DATA])
    assert store._client._get_limit()._limit < 7
    assert store.read("x") == DATA


def read_in_pieces(store, start, size):
    piece = memoryview(bytearray(100))
    data = b""
    with store.open_range("x", start, size) as read_into:
        while len(data) < size and (count := read_into(piece)):
            data += piece[:count]
    return data


def test_a_range_takes_one_request_and_an_abandoned_one_disturbs_no_other(s3, monkeypatch):
    ranges = []
    intercept(monkeypatch, "GetObject", lambda request: ranges.append(request.headers["Range"]))
    s3.client.put_object(Bucket=s3.bucket, Key="x", Body=DATA)
    store = s3_store.S3Store(StoreAddress(s3.url, connections=1))
    with store.open_range("x", 0, 5000) as read_into:
        assert read_into(memoryview(bytearray(10))) == 10
    assert read_in_pieces(store, 7, 5000) == DATA[7:5007]
    assert len(ranges) == 2


@pytest.mark.parametrize("is_in_place", [True, False])
def test_ranges_arrive_in_memory_though_an_answer_breaks_off(s3, monkeypatch, caplog, is_in_place):
    if not is_in_place:
        monkeypatch.setattr(s3_body._RECEIVING_IN_PLACE, "finds", lambda *names: False)
    s3.client.put_object(Bucket=s3.bucket, Key="x", Body=DATA)
    store = s3_store.S3Store(StoreAddress(s3.url))
    s3.fail("GET * truncate 2")
    for start, size in [(0, 10), (7, 4100), (3, 9000), (5400, 200), (5500, 1), (0, 0)]:
        with store.open("x", ahead=10) as file:
            file.seek(start)
            assert file.read(size) == DATA[start : start + size]
    for start, size in [(5500, 100), (7, 4100), (3, 9000)]:
        s3.fail("GET * truncate 2" if start < len(DATA) else "")
        assert read_in_pieces(store, start, size) == DATA[start : start + size]
    assert "is off" not in caplog.text


def test_an_open_object_is_read_to_its_end(s3):
    store = s3_store.S3Store(StoreAddress(s3.url))
    put(store, "x", [DATA])
    with store.open("x", ahead=100) as file:
        assert file.read(7) + file.read() == DATA


@pytest.mark.parametrize("served", [None, "bytes=0-5499", "bytes=0-99", "bytes=100-149"])
def test_other_bytes_than_the_range_that_was_asked_for_are_refused(s3, monkeypatch, served):
    def change_range(request):
        del request.headers["Range"]
        if served:
            request.headers["Range"] = served

    intercept(monkeypatch, "GetObject", change_range)
    s3.client.put_object(Bucket=s3.bucket, Key="x", Body=DATA[:300])
    store = s3_store.S3Store(StoreAddress(s3.url))
    with pytest.raises(OSError, match=r"whole object|asked for"):
        store.read("x", 100, 100)
    with store.open("x", ahead=10) as file, pytest.raises(OSError, match=r"whole object|asked for"):
        file.read(10)
    with pytest.raises(OSError, match=r"whole object|asked for"):
        read_in_pieces(store, 100, 1000)
    if served is None:
        assert store.read("x") == DATA[:300]


@pytest.mark.parametrize("rules", ["", "PUT * 400 1", "PUT * 503 3", "PUT * cut 3", "PUT * drop 3"])
def test_an_upload_keeps_no_view_of_the_callers_memory(s3, rules):
    store = s3_store.S3Store(StoreAddress(s3.url, connections=2))
    data = bytearray(DATA)
    s3.fail(rules)
    gc.disable()
    try:
        put(store, "x", [memoryview(data)])
        data.clear()  # This raises if there is a view.
    finally:
        gc.enable()
    assert store.read("x") == DATA


@pytest.mark.parametrize(
    ("total_mib", "part_mib"), [(0, 16), (8, 16), (20, 5), (512, 8), (12_000, 16), (200_000, 32)]
)
def test_a_small_upload_is_cut_finer(monkeypatch, total_mib, part_mib):
    monkeypatch.setattr(s3_store, "PART_BYTES", 16 << 20)
    assert s3_store.choose_part_size(total_mib << 20, connections=32) == part_mib << 20
