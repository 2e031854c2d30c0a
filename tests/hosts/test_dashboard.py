"""The dashboard of a job on other hosts, which it asks through ssh."""

from __future__ import annotations

import json
import os
import select
import socket
import socketserver
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from tests.hosts.away import Away
from tests.support.browser import open_browser
from tests.support.dashboards import find_url_file
from tests.support.gpus import standin_env
from tests.support.hosts import OWN_HOME, Hosts, make_heartbeat_env
from tests.support.nvidia_smi import NVIDIA_SMI
from tests.support.terminal import STEPS

GET = "import sys, urllib.request as r; sys.stdout.buffer.write(r.urlopen(input()).read())"


@pytest.mark.timeout(400)
def test_the_page_keeps_its_logins_and_says_when_the_job_is_out_of_reach(
    hosts: Hosts, tmp_path: Path
) -> None:
    away = Away(hosts, tmp_path)
    away.detach(STEPS, "--hosts", "host2", "--hang-timeout", "0")
    argv = (sys.executable, "-m", "runtime", "dashboard")
    server = hosts.popen("host1", *argv, env={"HOME": str(tmp_path)}, stdout=subprocess.PIPE)
    with server.stdout:
        url_file = find_url_file(server.stdout.readline().decode())
    url = hosts.path("host1", url_file).read_text().strip()

    def fetch_until(path: str, condition: Callable[[Any], object]) -> Any:
        deadline = time.monotonic() + 90
        while True:
            settings = {"input": url + path, "env": {"no_proxy": "*"}, "timeout": 90}
            reply = hosts.python("host1", "-S", "-c", GET, **settings)
            answer = json.loads(reply.stdout)
            if answer["data"] is not None and condition(answer):
                return answer
            assert time.monotonic() < deadline, answer
            time.sleep(1.5)  # Each request starts a Python.

    def list_logins() -> set[int]:
        commands = {pid: Path(f"/proc/{pid}/comm").read_text() for pid in hosts.pids("host1")}
        return {pid for pid, command in commands.items() if command == "ssh\n"}

    first = fetch_until("overview.json", lambda answer: answer["data"]["job"]["stage"] == "running")
    assert [worker["host"] for worker in first["data"]["workers"]] == ["host2"]
    fetch_until("log.json?worker=default-0", lambda answer: "begins 0" in str(answer["data"]))
    logins = list_logins()
    first_age_s = first["data"]["job"]["stage_age_s"]
    fetch_until("overview.json", lambda new: new["data"]["job"]["stage_age_s"] > first_age_s + 1)
    assert list_logins() & logins, "no login was kept"

    hosts.cut("host1")
    stale = fetch_until("overview.json", lambda answer: answer["problem"])
    assert "host2 cannot be asked" in stale["problem"]
    assert stale["data"]["workers"][0]["name"] == "default-0", "the last answer is kept"
    hosts.heal()
    fetch_until("overview.json", lambda answer: not answer["problem"])

    assert away.run("runtime", "stop").returncode == 0
    ended = fetch_until("overview.json", lambda answer: answer["data"]["job"]["has_ended"])
    assert ended["data"]["headline"]["title"] == "Stopped"
    server.terminate()
    server.wait(30)
    hosts.assert_empty(5)


TRAINING = """
import os, time, runtime, torch
rank = int(os.environ["RANK"])
loss = torch.tensor(0.25 + rank, device="cuda")
print("the \\x1b[31mfirst\\x1b(B\\x1b[m line of rank", rank)
print("a line\\n" * 20_000, flush=True)
runtime.notify_checkpoint(5, "/data/run")
for step in range(10_000):
    runtime.current_worker().report(min(step, 7), loss=loss.item())
    time.sleep(0.2)
"""


def install_nvidia_smi(hosts: Hosts, host: str, folder: Path, percent: int) -> None:
    """Give a host an `nvidia-smi` that shows one GPU, since the stand-in GPU has none."""
    folder.mkdir()
    (folder / "nvidia-smi").write_text(NVIDIA_SMI)
    (folder / "nvidia-smi").chmod(0o755)
    (folder / "gpu").write_text(f"0, GPU-aa11, {percent}, 40960, 81920, NVIDIA H100 80GB HBM3\n")
    (folder / "compute-apps").touch()
    hosts.mount(host, folder, "/usr/local/sbin")


@contextmanager
def forward_port(hosts: Hosts, port: int) -> Iterator[int]:
    """Forward a port of host1 with `ssh -L` on host3, and give the port for a browser here.

    The browser is outside the hosts' network, so a relay leads it to the socket on which ssh waits.
    """
    ssh = hosts.popen("host3", "ssh", "-N", "-L", f"/tmp/page.sock:127.0.0.1:{port}", "host1")
    path = hosts.path("host3", "/tmp/page.sock")
    while not path.exists():
        assert ssh.poll() is None
        time.sleep(0.1)

    class Relay(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            with suppress(OSError), socket.socket(socket.AF_UNIX) as tunnel:
                tunnel.connect(str(path))
                other_ends = {tunnel: self.request, self.request: tunnel}
                while True:
                    source = select.select(list(other_ends), [], [])[0][0]
                    data = source.recv(65536)
                    if not data:
                        return
                    other_ends[source].sendall(data)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Relay) as relay:
        thread = threading.Thread(target=relay.serve_forever, args=(0.05,))
        thread.start()
        try:
            yield relay.server_address[1]
        finally:
            relay.shutdown()
            thread.join()
            ssh.terminate()
            ssh.wait(30)
            path.unlink()


@pytest.mark.timeout(400)
@pytest.mark.usefixtures("own_homes")
def test_a_browser_follows_two_gpu_hosts_through_a_forwarded_port_and_sees_one_lost(
    hosts: Hosts, tmp_path: Path
) -> None:
    (tmp_path / "t.py").write_text(TRAINING)
    install_nvidia_smi(hosts, "host1", tmp_path / "busy", 20)
    install_nvidia_smi(hosts, "host2", tmp_path / "busier", 97)
    gpu_env = {**standin_env(1), "CUDA_VISIBLE_DEVICES": "0"}
    exports = [f"-x{name}={value}" for name, value in gpu_env.items()]
    path = f"/usr/local/sbin:{os.environ['PATH']}"
    env = {"HOME": OWN_HOME, "PATH": path, **make_heartbeat_env(6)}
    launch = ("-m", "runtime.launch", "--detach", "--hosts", "host1,host2", "--hang-timeout", "0")
    hosts.python("host1", *launch, *exports, "t.py", env=env, cwd=tmp_path, timeout=120)
    argv = (sys.executable, "-m", "runtime", "dashboard", "--port", "8600")
    server = hosts.popen("host1", *argv, env=env, stdout=subprocess.PIPE)
    with server.stdout:
        url_file = find_url_file(server.stdout.readline().decode())
    url = hosts.path("host1", url_file).read_text().strip()

    with forward_port(hosts, 8600) as port, open_browser() as browser:
        browser.open(url.replace(":8600/", f":{port}/"))
        browser.wait_for_text("#job-facts", "2 workers on 2 hosts")
        browser.wait_for_text(".chart-legend", "default-1")
        browser.wait_for_text(".readout", "step 7")
        browser.wait_for_text("#usage", "2: 20-97 %, 40.0 of 80.0 GiB\nhighest use: default-1")
        browser.click('#usage [data-worker="default-1"]')
        browser.wait_for_text("#details-facts", "GPU use 97 %, GPU memory 50 %")
        browser.wait_for_text("#worker-curves .chart-legend", "1.25")
        browser.wait_for_text("#log", "a line")
        browser.type("#log input[type=search]", "first line")
        browser.wait_for_text("#log", "the first line of rank 1")
        browser.wait_until_in_view("#log mark")

        browser.click("#curves .log-scale")
        browser.driver.refresh()
        browser.wait_for_text("#log mark", "first line")
        browser.wait_for_text("#worker-curves .chart-legend", "1.25")
        browser.wait_until_in_view("#log mark")
        browser.wait_until(lambda: browser.read("#curves [aria-pressed=true]"), "the log scale")

        hosts.kill("host2")
        browser.wait_for_text("#log-problem", "This is the log as of")
        browser.wait_for_text("#verdict h2", "Failed")
        assert "exit code 69" in browser.read("#job-facts")[0]
        assert "the first line of rank 1" in browser.read("#log")[0]
        browser.wait_for_text("#failures", "default-1 has failed")
        browser.wait_for_text("#failures-note", "the events of host2 cannot be read")
        browser.wait_for_text("#ending", "default-0: step 7, loss=0.25")
        assert "default last committed step 5 in /data/run" in browser.read("#ending")[0]
    server.terminate()
    server.wait(30)
