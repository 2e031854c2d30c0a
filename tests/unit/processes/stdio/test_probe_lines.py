"""Each probe hides one line of an access log: its own, and only if it has succeeded."""

import pytest

from runtime.processes.stdio.probe_lines import ProbeLineFilter

UVICORN = b'(APIServer pid=7) INFO:     10.0.0.1:4000 - "GET /health HTTP/1.1" 200 OK\n'
UVICORN_ON_TERMINAL = (
    b'\x1b[32mINFO\x1b[0m:     10.0.0.1:4000 - "\x1b[1mGET /health HTTP/1.1\x1b[0m" '
    b"\x1b[32m200 OK\x1b[0m\r\n"
)
COMMON_FORMAT = b'10.0.0.1 - - [01/Jan/2026 10:00:00] "GET /health HTTP/1.1" 200 -\n'


@pytest.fixture
def probe_lines():
    probe_lines = ProbeLineFilter()
    probe_lines.expect_probe("10.0.0.1", 4000, "/health")
    return probe_lines


@pytest.mark.parametrize("line", [UVICORN, UVICORN_ON_TERMINAL, COMMON_FORMAT])
def test_a_probe_hides_one_line(probe_lines, line):
    assert probe_lines.filter(b"before\n" + line + b"after\n") == b"before\nafter\n"
    assert probe_lines.filter(line) == line


@pytest.mark.parametrize(
    ("ours", "theirs"),
    [
        (b":4000", b":40001"),
        (b"10.0.0.1", b"110.0.0.1"),
        (b"/health", b"/health_generate"),
        (b"GET", b"POST"),
    ],
)
def test_another_request_during_a_probe_is_shown(probe_lines, ours, theirs):
    other_line = UVICORN.replace(ours, theirs)
    assert probe_lines.filter(other_line + UVICORN) == other_line


def test_a_failed_probe_is_shown_and_hides_no_later_request(probe_lines):
    failure = COMMON_FORMAT.replace(b"200", b"503")
    assert probe_lines.filter(failure) == failure
    assert probe_lines.filter(COMMON_FORMAT) == COMMON_FORMAT
