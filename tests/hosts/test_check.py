"""`peer-runtime check` on several hosts, of which some are faulty."""

import importlib.metadata
import importlib.util
import signal
import subprocess

import pytest

from tests.support.checking import CHECK, PATIENT, Report, faulty_env, limit_group

pytestmark = pytest.mark.timeout(900)

HANG_LIMITS = ["--connect-timeout=200", "--step-timeout=30"]


def check(hosts, folder, *words, env=None):
    argv = [*CHECK, "--json", *words]
    return Report(hosts.exec("host1", *argv, cwd=folder, env=env, check=False, timeout=800))


def assert_all_reduce_works(report, host, words):
    status, _, text = report.line("all-reduce in a host", host).partition(": ")
    assert text.startswith(words)
    # These hosts share one machine's cores, so any of them may happen to be the slow one.
    assert status == "ok" or text.endswith("less than half as fast as other hosts")


def assert_nothing_is_left(hosts, home):
    hosts.assert_empty(within=30)
    assert hosts.list_job_folders() == set()
    assert not (home / ".runtime").exists()


def test_unfit_hosts_do_not_hide_a_hang_between_the_others(hosts, tmp_path):
    metadata = importlib.metadata.distribution("torch")._path
    (tmp_path / "older").write_text("Metadata-Version: 2.1\nName: torch\nVersion: 2.0.1\n")
    hosts.mount("host3", tmp_path / "older", metadata / "METADATA")
    (tmp_path / "broken").write_text("raise ImportError('libcudnn.so.9: no such file')\n")
    hosts.mount("host4", tmp_path / "broken", importlib.util.find_spec("torch").origin)
    (tmp_path / "empty").mkdir()
    hosts.mount("host5", tmp_path / "empty", metadata)
    (tmp_path / "hosts").write_text("host[1-5]\nnohost\n")
    faults = {"host2": {"all_reduce": "hang", "between_hosts": True}}
    env = faulty_env(0, faults) | {"HOME": str(tmp_path)}

    report = check(hosts, tmp_path, "-H", "hosts", *HANG_LIMITS, env=env)

    failures = report.failures()
    assert report.code == 1
    assert "Could not resolve hostname" in failures.pop(("ssh", "nohost"))
    assert "torch 2.0.1 there" in failures.pop(("versions", "host3"))
    assert "libcudnn.so.9" in failures.pop(("CUDA", "host4"))
    assert "torch none there" in failures.pop(("versions", "host5"))
    hang = "no result within 30 s: the process group formed, but the all-reduce hangs"
    assert failures == {
        ("all-reduce between hosts", "host1"): hang,
        ("all-reduce between hosts", "host2"): hang,
    }
    assert report.line("call between hosts", "host4").startswith("ok")
    assert_all_reduce_works(report, "host2", "gloo, 2 ranks")
    assert_nothing_is_left(hosts, tmp_path)


def test_the_good_hosts_meet_without_those_that_hang_crash_or_are_cut_off(hosts, tmp_path):
    faults = {
        "host2": {"env": {"PYTHON_STANDIN_GPUS": "1"}},
        "host3": {"env": {"NCCL_STANDIN_HANG": "1"}},
        "host4": {"all_reduce": "crash"},
    }
    env = faulty_env(2, faults) | {"HOME": str(tmp_path)}
    # The launcher, on host1, still reaches both by ssh.
    hosts.cut("host5", "host2")
    # Only IPv4 is cut, and left to itself the launcher would find the way by IPv6.
    words = ["--hosts", "host[2-5],host1", "--iface", f"{hosts.address('host1')}/24"]

    report = check(hosts, tmp_path, *words, *PATIENT, *limit_group(30), env=env)

    failures = report.failures()
    assert "the other ranks with NCCL" in failures.pop(("all-reduce in a host", "host3"))
    assert "SIGSEGV" in failures.pop(("all-reduce in a host", "host4"))
    assert "cannot reach host2" in failures.pop(("call between hosts", "host5"))
    assert failures == {}
    assert report.line("GPUs", "host2").startswith("warning: 1 x ")
    assert_all_reduce_works(report, "host2", "NCCL starts")
    assert_all_reduce_works(report, "host1", "NCCL, 2 ranks")
    assert report.line("checkpoint", "host3").startswith("ok")
    assert report.line("all-reduce between hosts", "host1").startswith("ok: NCCL, 3 ranks")
    for host in ("host1", "host2"):
        assert report.line("weights in a host", host).startswith("ok")
        assert report.line("weights between hosts", host).startswith("ok: NCCL")
    assert_nothing_is_left(hosts, tmp_path)


def test_ctrl_c_during_a_hang_between_hosts_leaves_nothing(hosts, tmp_path):
    faults = {"host3": {"all_reduce": "hang", "between_hosts": True}}
    env = faulty_env(1, faults) | {"HOME": str(tmp_path)}
    argv = [*CHECK, "--hosts", "host2,host3", "--log-dir", tmp_path / "logs", *PATIENT]

    with hosts.popen("host1", *argv, cwd=tmp_path, env=env, stdout=subprocess.PIPE) as running:
        while not any("hangs" in log.read_text() for log in tmp_path.glob("logs/**/*.log")):
            with pytest.raises(subprocess.TimeoutExpired):
                running.wait(0.2)
        running.send_signal(signal.SIGINT)
        table = running.communicate()[0].decode()

    assert running.returncode == 130
    assert "two saves restored bit for bit on cuda:0" in table
    assert "interrupted" in table
    assert_nothing_is_left(hosts, tmp_path)
