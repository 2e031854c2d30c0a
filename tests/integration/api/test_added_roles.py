"""Roles that come and go while a job runs."""

from textwrap import dedent

import pytest

import runtime

HEAD = """
import asyncio, os, threading, pytest, runtime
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
            again = asyncio.run(runtime.add_roles_async(role("b").config({"x": 2})))
            assert again.call("config").result() == [{"x": 2}]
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


TEMPORARY_HEAD = """
import asyncio, os, sys, pytest, runtime
from runtime import JobBuilder, RoleGroup, remove_role, rpc
from runtime.api.reservations import *
from runtime.api.temporary_roles import *
from runtime.processes.cgroups import count_cpus

class Probe:
    def __init__(self):
        if "BROKEN" in os.environ:
            raise ValueError("no start")
    @rpc
    def env(self, *names): return [os.environ.get(name) for name in names]
    @rpc
    def exit(self, code): os._exit(code)
    @rpc
    def ask(self, role): return RoleGroup(role).call("env", "RUNTIME_ACTOR").result()
    @rpc
    def add(self, **options):
        worker = add_temporary_role(probe(), **options).workers[0]
        worker.ping().result()
        return worker

def probe():
    return JobBuilder().role("probe").run(Probe)

def env(role, *names):
    return role.workers[0].call("env", *names).result()

def is_gone(worker, cause):
    with pytest.raises(runtime.PeerLostError, match=cause):
        worker.call("env").result()
"""


def test_temporary_roles_are_named_owned_killed_and_restarted(write, shell):
    write(
        "t.py",
        TEMPORARY_HEAD
        + dedent("""
        with runtime.start(JobBuilder().build()):
            plain = probe().no_rank_variables().env({"RANK": "5"})
            old = add_temporary_role(plain, alias="a: ü", note=b"methods")
            assert env(old, "RANK", "WORLD_SIZE", "RUNTIME_ROLE") == ["5", None, "probe.1"]
            with pytest.raises(runtime.errors.NameTakenError):
                add_temporary_role(probe(), alias="a: ü")
            same = add_temporary_role(probe(), alias="a: ü", exist_ok=True)
            assert (same.name, same.note, same.is_new) == (old.name, b"methods", False)

            # A role that is younger than its caller is found by its name.
            child = old.workers[0].call("add").result()
            detached = old.workers[0].call("add", owned=False).result()
            assert child.call("ask", detached.role).result() == [["probe.3-0"]]
            remove_role(old.name, kill=True, cause="not wanted")
            new = add_temporary_role(probe().restart(2), alias="a: ü", always_restart=True)
            is_gone(old.workers[0], "not wanted")
            assert describe_role(child.role).cause == "its owner probe.1-0 has ended"
            assert [role.name for role in list_roles()] == [detached.role, new.name]

            with pytest.raises(runtime.PeerLostError):
                new.workers[0].call("exit", 0).result()
            assert env(new, "RUNTIME_INCARNATION") == ["1"]
            kill_workers(new.name)
            assert env(new, "RUNTIME_INCARNATION") == ["2"]
            kill_workers(new.name)
            is_gone(new.workers[0], "SIGKILL")
            assert find_role("a: ü") is None

            broken = add_temporary_role(probe().env({"BROKEN": "1"}))
            is_gone(broken.workers[0], "ValueError: no start")
            remove_role(broken.name)
            assert detached.call("env", "RANK").result() == ["0"]
        """),
    )
    assert "the job goes on without probe.5-0" in shell("python t.py")


def test_roles_and_reservations_are_pending_until_there_is_room(write, shell):
    write(
        "t.py",
        TEMPORARY_HEAD
        + dedent("""
        with runtime.start(JobBuilder().build()):
            offer_amounts({"accelerator": 2, "licence": 1})
            pair = reserve([{"accelerator": 1}] * 2, strategy="strict_pack")
            assert (pair.state, pair.devices) == ("placed", [["0"], ["1"]])
            half = {"accelerator": 0.5}
            inside = add_temporary_role(probe(), needs=half, reservation=pair.key, bundle=1)
            assert env(inside, "CUDA_VISIBLE_DEVICES") == ["1"]

            later = reserve([{"accelerator": 1, "licence": 1}])
            with pytest.raises(runtime.Timeout, match="waiting for room"):
                wait_for_reservation(later.key, timeout=0.05)
            with pytest.raises(runtime.Timeout, match="waiting for room"):
                asyncio.run(wait_for_reservation_async(later.key, timeout=0.05))
            outside, unwanted = [add_temporary_role(probe(), needs=half) for _ in range(2)]
            answer = outside.workers[0].call("env", "CUDA_VISIBLE_DEVICES")
            refusal = unwanted.workers[0].call("env")
            assert (outside.state, outside.hosts) == ("pending", [""])
            asyncio.run(runtime.remove_role_async(unwanted.name))
            with pytest.raises(runtime.PeerLostError, match="its role was removed"):
                refusal.result()

            release_reservation(pair.key)
            assert wait_for_reservation(later.key).devices == [["0"]]
            assert asyncio.run(wait_for_reservation_async(later.key)).devices == [["0"]]
            assert answer.result() == ["1"]
            assert describe_role(inside.name).cause == "its reservation was released"
            remove_role(inside.name)
            (host,) = list_hosts()
            assert host.free == {"accelerator": 0.5, "cpu": count_cpus()}
            print("all is well")
        """),
    )
    assert "all is well" in shell("python t.py")


def test_a_job_without_roles_needs_a_program_that_adds_them():
    with pytest.raises(runtime.ConfigError, match="drive it from a program"):
        runtime.JobBuilder().build().submit()
