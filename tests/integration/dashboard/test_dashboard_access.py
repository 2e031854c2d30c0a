"""Who can read the dashboard of a real job, and what its command says to mistakes."""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Callable
from pathlib import Path
from urllib.parse import urljoin, urlsplit

import psutil

from tests.support.browser import request
from tests.support.dashboard_command import run_dashboard_command
from tests.support.dashboards import find_url_file
from tests.support.job import Job
from tests.support.needs import need_root
from tests.support.terminal import STEPS, Terminal

NOBODY = 65534
PATHS = ("/", "/main.js", "/overview.json", "/log.json?worker=default-0", "/metrics")

# The other user runs bash, since our Python may lie in a folder that only we can read.
GET_WITH_BASH = """
exec 3<>"/dev/tcp/127.0.0.1/$1"
printf 'GET %s HTTP/1.0\\r\\nHost: localhost\\r\\n\\r\\n' "$2" >&3
cat <&3
"""


def run_as_other_user(*argv: str) -> subprocess.CompletedProcess[str]:
    identity = {"user": NOBODY, "group": NOBODY, "extra_groups": []}
    env = {"PATH": os.defpath}
    return subprocess.run(
        argv, cwd="/", env=env, capture_output=True, text=True, timeout=30, **identity
    )


def find_dashboard_process() -> psutil.Process:
    """Return the child that serves the page. Earlier tests may have left zombies beside it."""
    (server,) = [
        process
        for process in psutil.process_iter(["ppid", "cmdline"])
        if process.info["ppid"] == os.getpid() and "dashboard" in (process.info["cmdline"] or [])
    ]
    return server


def check_other_user_reads_nothing(url: str, job_id: str) -> None:
    port = urlsplit(url).port
    token = url.split("/")[-2]
    for path in PATHS:
        reply = run_as_other_user("bash", "-c", GET_WITH_BASH, "bash", str(port), path).stdout
        assert reply.startswith("HTTP/1.0 403"), reply
        assert token not in reply
        assert job_id not in reply

    server = find_dashboard_process()
    assert token not in run_as_other_user("cat", f"/proc/{server.pid}/cmdline").stdout
    assert run_as_other_user("cat", f"/proc/{server.pid}/environ").returncode != 0
    listeners = [each.laddr for each in server.net_connections() if each.status == "LISTEN"]
    assert listeners == [("127.0.0.1", port)]


def check_owner_can_only_read(url: str, job_id: str) -> None:
    page = request(url)
    assert "default-src 'none'" in page.headers["Content-Security-Policy"]
    assert "Set-Cookie" not in page.headers
    assert json.loads(request(f"{url}overview.json").text)["data"]["job"]["id"] == job_id
    assert request(url.removesuffix("/")).headers["Location"] == urlsplit(url).path

    assert request(url, headers={"Host": "localhost:1234"}).status == 200, "as through ssh -L"
    assert request(url, headers={"Host": "site.test"}).status == 403
    assert request(urljoin(url, "/metrics"), headers={"Authorization": "Bearer x"}).status == 403
    assert {request(url, method).status for method in ("POST", "PUT", "DELETE", "HEAD")} == {501}
    assert request(f"{url}../server.py").status == 404


def test_only_the_holder_of_the_token_reads_the_page(
    launch: Callable[..., Job], write: Callable[[str, str], Path]
) -> None:
    need_root()
    job = launch("--detach", "--dashboard", write("t.py", STEPS))
    assert job.wait() == 0, job.describe()
    job_id = job.out.strip()
    assert f"serve the dashboard; run `python -m runtime dashboard {job_id}`" in job.err

    with run_dashboard_command(job, job_id) as url:
        check_other_user_reads_nothing(url, job_id)
        check_owner_can_only_read(url, job_id)
        port = str(urlsplit(url).port)
        code, _, message = Terminal(job).run("dashboard", "--port", port)
        assert (code, f"cannot listen at 127.0.0.1:{port}" in message) == (1, True), message

    code, _, message = Terminal(job).run("dashboard", "--port", "70000")
    assert (code, "expected a port from 0 to 65535" in message) == (2, True), message


def test_a_fixed_token_is_checked_and_used_and_no_worker_gets_it(
    launch: Callable[..., Job], write: Callable[[str, str], Path]
) -> None:
    script = write("t.py", "import os; print('token:', os.environ.get('RUNTIME_DASHBOARD_TOKEN'))")
    refused = launch("--dashboard", script, env={"RUNTIME_DASHBOARD_TOKEN": "short"})
    assert (refused.wait(), refused.out) == (2, ""), refused.describe()
    assert "RUNTIME_DASHBOARD_TOKEN: expected 16 to 256" in refused.err

    job = launch("--dashboard", script, env={"RUNTIME_DASHBOARD_TOKEN": "0123456789abcdef"})
    assert job.wait() == 0, job.describe()
    assert "0123456789abcdef" not in job.err
    assert not Path(find_url_file(job.err)).exists()
    assert "token: None" in job.out

    job = launch(
        "--dashboard", script, env={"RUNTIME_DASHBOARD_TOKEN": "0123456789abcdef"}, terminal=True
    )
    assert job.wait() == 0, job.describe()
    assert "/0123456789abcdef/" in job.out
