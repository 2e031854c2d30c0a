"""`runtime.start` and `runtime.attach` with jobs on several hosts."""

from textwrap import dedent

import pytest

from tests.support.driving import PRELUDE
from tests.support.job import ROOT


@pytest.fixture
def on(hosts, tmp_path):
    def on(host, text):
        env = {"HOME": str(tmp_path)}
        done = hosts.python(
            host, "-c", PRELUDE + dedent(text), env=env, cwd=tmp_path, check=False, timeout=120
        )
        assert done.returncode == 0, done.stderr

    return on


@pytest.mark.parametrize(
    "names", [["host2", "host1"], ["host2", "host3"]], ids=["a host", "no host"]
)
def test_a_program_in_the_network_of_its_job_is_a_peer(hosts, on, names):
    on(
        "host1",
        f"""
        with runtime.start(SERVICE, hosts={names}, log_dir="/tmp/logs") as run:
            DataQueue("q", is_master=True).put(1, 2)
            taken = run.group("s").call("do", lambda: DataQueue("q").get(1)).result()
            assert sorted(taken) == [[1], [2]]
            run.restart()
            run.group("s").call("do", print, "x").result()
        assert sorted(run.logs()) == [f"[s {{n}} {{host}}] x" for n, host in enumerate({names})]
    """,
    )
    hosts.assert_empty()


def test_other_machines_attach_or_are_told_where_to(hosts, on):
    on("host1", 'SERVICE.submit(hosts="host1,host2", detach=True, log_dir="logs")')
    on("host2", 'assert runtime.attach().group("s").call("do", int).result() == [0, 0]')
    on(
        "host3",
        """
        run = runtime.attach()
        with raises(runtime.MisuseError, match="run the program on host1"):
            run.group("s")
        assert (run.status().stage, run.stop()) == ("running", 143)
    """,
    )
    hosts.assert_empty()


def test_the_first_host_finds_a_job_without_a_shared_home(hosts, tmp_path):
    text = PRELUDE + dedent("""
        import subprocess
        with runtime.start(SERVICE, hosts="host2", log_dir="/tmp/logs") as run:
            code = f"import runtime; runtime.attach('{run.job_id}').group('s').wait_ready()"
            subprocess.run(["ssh", "host2", sys.executable], input=code, text=True, check=True)
    """)
    hosts.python("host1", "-c", text, env={"HOME": str(tmp_path)}, cwd=ROOT, timeout=120)
    hosts.assert_empty()
