"""Servers as roles, with a real HTTP server, and workers that say that they are broken."""

import json
import subprocess
import sys

from tests.support.http_server import COMMAND
from tests.support.job import ROOT

GET = """
import asyncio, os, sys, time, urllib.request
import runtime

def get(url):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    return opener.open(url, timeout=30).read().decode().split()
"""
CLIENT = f"""{GET}
first, second = urls = os.environ["RUNTIME_URLS_MY_LLM"].split(",")
assert first != second and urls == runtime.server_urls("my-llm")
assert asyncio.run(runtime.server_urls_async("my-llm")) == urls
assert asyncio.run(runtime.server_url_async("my-llm", 1)) == second
assert sys.argv[1:] == [f"--url={{first}}", "$HOME"] and os.environ["API"] == first + "/v1"
assert [get(url + "/health")[0] for url in urls] == ["my-llm-0", "my-llm-1"]
assert [m.state for m in runtime.members() if m.role == "my-llm"] == ["running"] * 2

open("loading", "w").close()
_, _, engine = get(second + "/exit")
while True:
    try:
        runtime.server_url("my-llm", 1, timeout=1)
    except runtime.errors.Timeout as error:
        if "status 503" in str(error):
            break
assert not os.path.exists(f"/proc/{{engine}}")
os.unlink("loading")
assert runtime.server_url("my-llm", 1) == second
print("answer", *get(second)[:2])
try:
    runtime.RoleGroup("my-llm")[0].call("generate").result()
except runtime.errors.MisuseError as error:
    print(error)
"""


def run_command(job, *words):
    env = {"HOME": job.home, "RUNTIME_TMPDIR": job.runtime_dir, "PYTHONPATH": ROOT}
    argv = [sys.executable, "-m", "runtime", *words]
    return subprocess.run(argv, env=env, capture_output=True, text=True, check=True).stdout


def test_a_client_waits_for_its_servers_and_finds_them_again_after_a_restart(write, launch):
    write("client.py", CLIENT)
    loading = write("loading", "")
    write(
        "job.toml",
        f"""
        [roles.my-llm]
        entry = "{COMMAND}"
        ready = "/health"
        total = 2
        restart = true
        [roles.client]
        entry = "client.py --url=$RUNTIME_URL_MY_LLM $HOME"
        env = {{ API = "$RUNTIME_URL_MY_LLM/v1" }}
        """,
    )
    # Only the folder of the job's Python has `python`, and the proxy is no URL at all.
    env = {"PATH": "/usr/bin:/bin", "http_proxy": "://", "HTTP_PROXY": "://"}
    job = launch("--job", "job.toml", "--hang-timeout", "1", "--on-hang", "fail", env=env)
    job.wait_for_text("starting")
    job.wait_until(lambda: "status 503" in run_command(job, "why"), "`why` names the probe")

    why = " ".join(run_command(job, "why").split())
    assert "no hang so far; waiting for my-llm-[0-1] to be ready" in why
    assert "client-0 waits for my-llm-[0-1] to be ready" in why
    status = json.loads(run_command(job, "status", "--json"))
    (client,) = status["roles"]["client"]
    assert status["stage"] == "starting"
    assert (client["pid"], client["waits_on"]) == (None, ["my-llm-0", "my-llm-1"])
    assert [server["state"] for server in status["roles"]["my-llm"]] == ["starting"] * 2

    loading.unlink()
    assert job.wait(120) == 0, job.describe()
    assert "answer my-llm-1 1" in job.out
    assert "my-llm-0 runs a command, which takes no calls" in job.out
    assert "my-llm-1 failed (exit 0; a server must run until it is stopped)" in job.err
    job.assert_nothing_left()


def test_a_server_that_keeps_ending_with_0_fails_the_job(write, launch):
    write("serve.sh", "#!/bin/sh\necho port $1\n").chmod(0o755)
    write("client.py", "print('has started')")
    write(
        "job.toml",
        """
        [roles.server]
        entry = "serve.sh $RUNTIME_PORT"
        ready = "tcp"
        restart = { max = 1 }
        [roles.client]
        entry = "client.py"
        """,
    )
    job = launch("--job", "job.toml")
    assert job.wait() == 1, job.describe()
    first_port, second_port = [line.split()[-1] for line in job.out.splitlines()]
    assert first_port == second_port
    assert "exit code 0; a server must run until it is stopped" in job.err


def test_a_program_adds_a_server_and_a_broken_replica_is_restarted(write, shell):
    write(
        "program.py",
        f"""{GET}
class Replica:
    @runtime.rpc
    async def generate(self):
        worker = runtime.current_worker()
        if worker.actor_info.restart_count == 0:
            worker.exit_as_broken("the engine is dead")
        return "text"

job = runtime.JobBuilder().role("rollout").run(Replica).restart().not_driver()
with runtime.start(job.build()) as run:
    runtime.add_roles(runtime.JobBuilder().role("llm").run({COMMAND!r}).ready("/health"))
    print("answer", get(runtime.server_url("llm"))[0])
    rollout = run.group("rollout").options(idempotent=True, retry=1)
    print("answer", rollout.call_any("generate").result())

    mute = runtime.JobBuilder().role("mute").run("sleep 600").ready("tcp", timeout=0.1)
    runtime.add_roles(mute.restart(0))
    try:
        runtime.server_url("mute")
    except runtime.errors.PeerLostError as error:
        print(error)
""",
    )
    output = shell("python program.py")
    assert "answer llm-0" in output
    assert "BrokenWorkerError: the engine is dead): restarting rollout-0" in output
    assert "answer text" in output
    assert "mute-0 on localhost is gone: not ready within its ready_timeout of 0.1 s" in output


def test_the_console_shows_a_clients_requests_but_no_health_checks(write, launch, tmp_path):
    write("client.py", f"{GET}\nget(sys.argv[1] + '/')")
    write(
        "job.toml",
        """
        [roles.files]
        entry = "python -m http.server --bind $RUNTIME_IP $RUNTIME_PORT"
        ready = "/"
        [roles.client]
        entry = "client.py $RUNTIME_URL_FILES"
        """,
    )
    job = launch("--job", "job.toml", "--log-dir", str(tmp_path / "logs"))
    assert job.wait(120) == 0, job.describe()
    assert job.err.count('"GET / HTTP/1.1" 200') == 1
    log_file = tmp_path / "logs/latest/attempt_0/files/0/stderr.log"
    assert log_file.read_text().count('"GET / HTTP/1.1" 200') > 1
