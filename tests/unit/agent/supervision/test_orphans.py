"""A process that survives SIGKILL holds up the next start only for a limited time."""

from runtime.agent.supervision import orphans
from runtime.base.concurrency import aio
from runtime.job import ActorInfo
from runtime.processes.proctable import ProcessInfo


class StuckTree:
    """Has one member that hangs in a driver, which a test cannot bring about."""

    def kill(self, *, spare_trackers=True):
        no_real_pid = 2**22 + 1
        return [ProcessInfo(no_real_pid, "engine", "D", parent=1, session=1, started=1)]


async def test_a_stuck_process_is_named_and_the_start_goes_on(monkeypatch):
    monkeypatch.setattr(orphans, "LIMIT_S", 0.01)
    monkeypatch.setattr(orphans.proctable, "is_resource_tracker", lambda pid: False)
    warnings = []
    async with aio.Service("host") as service:
        left = orphans.Orphans(service, warnings.append)
        left.end(ActorInfo("rollout-0", "rollout", 0), StuckTree())
        await left.make_room(["rollout-0"], {})
    [warning] = warnings
    assert "rollout-0" in warning
    assert "engine (pid 4194305)" in warning
