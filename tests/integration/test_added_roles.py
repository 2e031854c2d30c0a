"""Roles that come and go while a job runs."""

from textwrap import dedent

HEAD = """
import os, threading, pytest, runtime
from runtime import JobBuilder, RoleGroup, add_roles, remove_role, rpc

class Server:
    @rpc
    def env(self, name): return os.environ[name]
    @rpc
    def ask(self, role): return RoleGroup(role).call("env", "RUNTIME_ACTOR").result()
    @rpc
    def config(self): return runtime.current_worker().job_info.user_config

def role(name, total=1, each=0.5):
    return JobBuilder().role(name).run(Server).total(total).resource(accelerator=each)
"""


def test_a_program_gives_out_devices_and_takes_them_back(write, shell):
    write(
        "t.py",
        HEAD
        + dedent("""
        gpus = lambda group: group.call("env", "CUDA_VISIBLE_DEVICES").result()
        with runtime.start(role("a").config({"x": 1}).build(), hosts="localhost:2") as run:
            b = add_roles(role("b", 2))
            assert (gpus(b), b[0].call("config").result()) == (["0", "1"], {"x": 1})
            assert run.group("a").call("ask", "b").result() == [["b-0", "b-1"]]
            assert len(add_roles(role("b"), exist_ok=True)) == 2
            with pytest.raises(runtime.ResourceInsufficientError, match="b holds 1"):
                add_roles(role("c", 1, 1))
            with pytest.raises(runtime.Timeout, match="not enough devices"):
                add_roles(role("c", 1, 1), wait=True, timeout=0.2)
            threading.Timer(0.2, remove_role, ["b"]).start()
            assert gpus(add_roles(role("c", 1, 1), wait=True)) == ["1"]
            with pytest.raises(runtime.PeerLostError, match="its role was removed"):
                b[0].call("config").result()
            assert add_roles(role("b").config({"x": 2})).call("config").result() == [{"x": 2}]
            run.restart("c")
            assert run.group("c").call("env", "RUNTIME_INCARNATION").result() == ["1"]
            print(*run.status().roles)
        """),
    )
    assert "a c b\n" in shell("python t.py")


def test_a_worker_adds_roles_and_one_that_cannot_run_fails_alone(write, shell):
    write(
        "m.py",
        """
        import torch, torch.distributed as dist
        def train():
            dist.all_reduce(one := torch.ones(1))
            print("sum", int(one))
        def leave():
            import runtime
            assert not runtime.current_worker().should_stop
            runtime.remove_role("self")
            print("has left")
        """,
    )
    write(
        "t.py",
        HEAD
        + dedent("""
        add_roles(role("s"), exist_ok=True).wait_ready()
        if os.environ["RANK"] == "0":
            with pytest.raises(runtime.PeerLostError, match="nope"):
                add_roles(JobBuilder().role("bad").run("json:nope")).wait_ready()
            add_roles(JobBuilder().role("self").run("m:leave"))
            add_roles(JobBuilder().role("late").train("m:train").total(3))
        """),
    )
    assert "the job goes on without bad-0" in shell("peer-runtime launch -n 2 t.py")
    assert shell("peer-runtime logs --role late").count("sum 3") == 3

    assert "has left" in shell("peer-runtime logs --role self")
