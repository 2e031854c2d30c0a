"""A status has all its fields as a dict, and the pickles of the time when it was a tuple open."""

import base64
import copy
import dataclasses
import pickle

import pytest

from runtime.status.records import GpuStatus, HostStatus, JobStatus, WorkerStatus

WORKER = WorkerStatus(
    "t-0", "t", 0, "h", 7, "running", None, 0, 0.1, 4, None, "", {"loss": 1.0}, phase="eval"
)
HOST = HostStatus("h", 6, 0.5, gpus=(GpuStatus(0, 9.0, 1, 2),))
STATUS = JobStatus("running", None, 0, {"t": [WORKER]}, hosts=(HOST,), verdict="hang")

# Release 0.34.0 has pickled `STATUS` with protocol 2, as `torch.save` does, and with protocol 5.
RELEASED_PROTOCOL_2 = (
    "gAJjcnVudGltZS5zdGF0dXMucmVjb3JkcwpKb2JTdGF0dXMKcQAoWAcAAABydW5uaW5ncQFOSwB9cQJYAQAAAHRxA11x"
    "BGNydW50aW1lLnN0YXR1cy5yZWNvcmRzCldvcmtlclN0YXR1cwpxBShYAwAAAHQtMHEGaANLAFgBAAAAaHEHSwdoAU5L"
    "AEc/uZmZmZmZmksETlgAAAAAcQh9cQlYBAAAAGxvc3NxCkc/8AAAAAAAAHN0cQuBcQx9cQ1YBQAAAHBoYXNlcQ5YBAAA"
    "AGV2YWxxD3NiYXNoCGgIRwAAAAAAAAAARwAAAAAAAAAAY3J1bnRpbWUuc3RhdHVzLnJlY29yZHMKSG9zdFN0YXR1cwpx"
    "EChoB0sGRz/gAAAAAAAAaAiJiYmJdHERgXESfXETWAQAAABncHVzcRRjcnVudGltZS5zdGF0dXMucmVjb3JkcwpHcHVT"
    "dGF0dXMKcRUoSwBHQCIAAAAAAABLAUsCdHEWgXEXhXEYc2KFcRloCGgIdHEagXEbfXEcWAcAAAB2ZXJkaWN0cR1YBAAA"
    "AGhhbmdxHnNiLg=="
)
RELEASED_PROTOCOL_5 = (
    "gAWVQQEAAAAAAACMB3J1bnRpbWWUjAdfY3JlYXRllJOUKIwJSm9iU3RhdHVzlIwHcnVubmluZ5ROSwB9lIwBdJRdlGgC"
    "KIwMV29ya2VyU3RhdHVzlIwDdC0wlGgGSwCMAWiUSwdoBE5LAEc/uZmZmZmZmksETowAlH2UjARsb3NzlEc/8AAAAAAA"
    "AHN0lFKUfZSMBXBoYXNllIwEZXZhbJRzYmFzaAtoC0cAAAAAAAAAAEcAAAAAAAAAAIwWcnVudGltZS5zdGF0dXMucmVj"
    "b3Jkc5SMCkhvc3RTdGF0dXOUk5QoaApLBkc/4AAAAAAAAGgLiYmJiXSUgZR9lIwEZ3B1c5RoE4wJR3B1U3RhdHVzlJOU"
    "KEsAR0AiAAAAAAAASwFLAnSUgZSFlHNihZRoC2gLdJRSlH2UjAd2ZXJkaWN0lIwEaGFuZ5RzYi4="
)


@pytest.mark.parametrize("stored", [RELEASED_PROTOCOL_2, RELEASED_PROTOCOL_5], ids=["2", "5"])
def test_a_released_pickle_opens_whole(stored: str) -> None:
    assert pickle.loads(base64.b64decode(stored)) == STATUS


def test_dicts_and_copies_have_all_fields() -> None:
    assert dataclasses.asdict(STATUS)["roles"]["t"][0]["phase"] == "eval"
    assert WorkerStatus(**WORKER._asdict()) == WORKER
    assert pickle.loads(pickle.dumps(STATUS)) == copy.deepcopy(STATUS) == STATUS
