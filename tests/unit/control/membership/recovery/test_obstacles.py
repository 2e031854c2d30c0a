"""What a worker that has not started yet waits for."""

from runtime.control.membership.recovery.obstacles import find_obstacle
from tests.unit.control.rig import KILLED, STOPPED, Rig, ops, role, spread


def find_obstacle_of(rig, role_name):
    job = rig.machine._job
    return find_obstacle(job, job.roles[role_name], job.roles[role_name].actors)


def test_a_gang_waits_for_its_survivors_and_then_for_its_server():
    server = role("llm", 1, "one", driver=False, is_server=True)
    rig = Rig(role("w", 2, wait_for=["llm"]), server)
    rig.exits("w-0", **KILLED)
    assert find_obstacle_of(rig, "w") == "stopping"

    assert ops(rig.exits("w-1", **STOPPED)) == ["start"]
    assert find_obstacle_of(rig, "w") == "servers"

    rig.tell(op="server", peer=rig.peers["llm-0"], url="a", is_ready=True)
    assert find_obstacle_of(rig, "w") is None


def test_the_status_shows_a_wait_for_a_host_until_one_joins():
    rig = Rig(spread("w"), join_timeout_s=60.0)
    rig.loses(1)
    rig.exits("w-0", **STOPPED)
    assert find_obstacle_of(rig, "w") == "host"
    assert rig.ask("status")["reason"] == "w waits 59 s more for a host to join"

    assert ops(rig.joins("h2")) == ["start"]
    assert find_obstacle_of(rig, "w") is None
    assert not rig.ask("status").get("reason")
