"""`peer-runtime status`, `logs` and `stop` with jobs on several hosts."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.hosts.away import Away
from tests.support.hosts import Hosts, make_heartbeat_env
from tests.support.terminal import STEPS


@pytest.fixture
def away(hosts: Hosts, tmp_path: Path) -> Away:
    return Away(hosts, tmp_path)


def test_a_detached_job_of_three_hosts_is_seen_and_killed_though_an_agent_hangs(
    hosts: Hosts, away: Away
) -> None:
    away.detach(STEPS, "--hosts", "host1,host2,host3")
    status = away.status()
    assert [host["problem"] for host in status["hosts"]] == ["", "", ""]
    workers = status["roles"]["default"]
    assert [(w["host"], w["state"]) for w in workers] == [
        (host, "running") for host in ("host1", "host2", "host3")
    ]
    out = away.run("runtime", "logs", "--stdout").stdout
    assert sorted(out.splitlines()) == [f"[default {n} host{n + 1}] begins {n}" for n in range(3)]
    assert not [p for p in hosts.processes("host1") if "-m runtime.launch" in p or "ssh " in p]
    hosts.exec("host3", "kill", "-STOP", status["hosts"][2]["pid"])
    killed = away.run("runtime", "stop", "--force")
    assert (killed.returncode, "left on host1, host2, host3" in killed.stdout) == (0, True), killed
    hosts.assert_empty(0.5)


def test_what_a_job_on_other_hosts_has_left_is_fetched_and_remembered(
    hosts: Hosts, away: Away, tmp_path: Path
) -> None:
    fails = """
if os.environ["RANK"] == "0":
    open("zero", "w").close()
while not os.path.exists("zero"):
    time.sleep(0.02)
sys.stderr.write("hot\\n")
sys.exit"""
    program = STEPS.replace("sys.exit", fails).replace("CODE", "RANK")
    away.detach(program, "--log-dir", "/tmp/logs", "--hosts", "host2,host3")
    (tmp_path / "enough").touch()
    hosts.assert_empty(20.0)
    assert " failed " in away.run("runtime", "list").stdout
    asked = away.run("runtime", "status")
    assert asked.returncode == 0, asked.stderr
    for words in ("failed", "default rank 1 on host3", "\n  hot\n", "logs       /tmp/logs/"):
        assert words in asked.stdout
    assert json.loads(away.run("runtime", "list", "--json").stdout)[0]["exit_code"] == 1
    lines = sorted(away.run("runtime", "logs", "--stdout", "-n", "1").stdout.splitlines())
    assert lines == ["[default 0 host2] ends 0", "[default 1 host3] ends 1"]


def test_a_host_that_is_cut_off_is_named_when_the_job_is_stopped(hosts: Hosts, away: Away) -> None:
    # The command must come before the host counts as lost, and takes 10 s on a busy machine.
    hosts.env = make_heartbeat_env(25)
    away.detach(STEPS, "--hosts", "host1,host2,host3")
    hosts.cut("host3")
    stopped = away.run("runtime", "stop")
    assert stopped.returncode == 1
    assert "runtime: host3: " in stopped.stderr
    assert "what is left there is not known" in stopped.stderr
    for host in ("host1", "host2"):
        assert hosts.processes(host) == []
    hosts.heal()
    hosts.assert_empty(80.0)
    ended = away.status()
    assert (ended["stage"], ended["exit_code"]) == ("failed", 143)


def test_restart_refuses_an_edit_that_has_not_reached_every_host(
    hosts: Hosts, away: Away, tmp_path: Path
) -> None:
    edited = f"{STEPS}# an edit\n"
    own_copy = tmp_path / "of_host2.py"
    own_copy.write_text(STEPS)
    away.detach(STEPS, "--hosts", "host1,host2")
    hosts.mount("host2", own_copy, tmp_path / "t.py")
    (tmp_path / "t.py").write_text(edited)
    refused = away.run("runtime", "restart")
    assert refused.returncode == 1
    assert "t.py differs between host1 and host2" in refused.stderr

    own_copy.write_text(edited)
    assert away.run("runtime", "restart").returncode == 0
    assert [worker["restart_count"] for worker in away.status()["roles"]["default"]] == [1, 1]
    assert away.run("runtime", "stop").returncode == 0

    (tmp_path / "code").mkdir()
    away.detach(STEPS, "--hosts", "host2", "--sync", "code")
    assert "--sync has copied the files" in away.run("runtime", "restart").stderr
    assert away.run("runtime", "stop").returncode == 0
    hosts.assert_empty()


def test_a_login_that_needs_a_shared_connection_is_told_the_option_that_serves_all_commands(
    hosts: Hosts, away: Away, tmp_path: Path
) -> None:
    # A key that ssh is not told of stands for the second factor.
    settings = hosts.exec("host1", "ssh", "-G", "host2").stdout.splitlines()
    key = next(line.split()[1] for line in settings if line.startswith("identityfile "))
    config = tmp_path / "config"
    config.write_text(
        f"IdentitiesOnly yes\nIdentityFile {tmp_path}/none\nControlPath /tmp/shared-%n\n"
        "StrictHostKeyChecking no\nUserKnownHostsFile /dev/null\n"
    )
    ssh = ["ssh", "-F", config]
    master = hosts.popen("host1", *ssh, "-i", key, "-MN", "host2")
    while hosts.exec("host1", *ssh, "-O", "check", "host2", check=False).returncode:
        assert master.poll() is None

    options = ["--hosts", "host1,host2", "--ssh-config", str(config)]
    (tmp_path / "t.py").touch()
    assert "--ssh-args='-S PATH'" in away.run("runtime.launch", *options, "t.py").stderr

    away.detach(STEPS, *options, "--ssh-args=-S /tmp/shared-%n")
    assert [host["problem"] for host in away.status()["hosts"]] == ["", ""]
    assert "host2] begins 1" in away.run("runtime", "logs", "--stdout").stdout
    stopped = away.run("runtime", "stop")
    assert (stopped.returncode, "left on host1, host2" in stopped.stdout) == (0, True), stopped
    hosts.exec("host1", *ssh, "-O", "exit", "host2")
    master.wait(30)
    hosts.assert_empty()
