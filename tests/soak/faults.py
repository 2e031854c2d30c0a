"""Strike the hosts of a soak with the faults of `schedule.KINDS`, and mend them again."""

import signal
import time
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import product

import psutil

from tests.soak.records import read_start_ticks
from tests.soak.schedule import KILLS_OF_WORKERS, KINDS
from tests.support.slowness import SlowDeath

_CLOCK_JUMPS_S = [-86400, -3600, -40, 40, 3600]
_SLOW_BYTES_PER_SECOND = 2000
"""At this speed a rank's part of a checkpoint takes about 10 s."""
_CUTS = ("cut", "cut-long", "deaf", "mute", "pair", "one-way", "split")


@dataclass
class Fault:
    """A fault as it was played. `other_host` matters for the cuts that involve two hosts."""

    kind: str
    target: str
    host: str
    other_host: str
    began: float = 0.0
    ended: float = 0.0
    has_hit: bool = False
    """False if its victim was not there, as on a host that another fault had switched off."""
    stopped: list = field(default_factory=list)
    slow_deaths: list = field(default_factory=list)

    @property
    def may_lose_host(self):
        return self.has_hit and KINDS[self.kind].may_lose_host

    def list_hosts(self):
        """Return the hosts that this fault strikes."""
        if self.kind in ("pair", "one-way", "split"):
            return [self.host, self.other_host]
        return [self.host]


class Injector:
    """Begins and ends faults, of which several may be under way."""

    def __init__(self, site, job_hosts, history, draw):
        self._site = site
        self._hosts = site.hosts
        self._job_hosts = job_hosts
        self._history = history
        self._draw = draw
        self._under_way = []

    def find_master(self):
        # A host that comes back while its name is still taken is called "host2+1".
        return self._history.find("step")[-1].master.partition("+")[0]

    def aim(self, planned):
        """Return the fault for a planned one, with the host on which its target is now."""
        if planned.target == "master":
            host = self.find_master()
        elif planned.target in self._job_hosts:
            host = planned.target
        else:
            host = self._find_last_start(planned.target).host
        other_host = self._draw.choice([other for other in self._job_hosts if other != host])
        return Fault(planned.kind, planned.target, host, other_host)

    def begin(self, fault):
        fault.began = time.monotonic()
        is_down = not self._hosts.has_power(fault.host) or any(
            other.host == fault.host and other.kind.startswith(("freeze", "shutdown"))
            for other in self._under_way
        )
        if is_down:
            return
        self._under_way.append(fault)
        fault.has_hit = True

        match fault.kind:
            case "kill" | "writer" | "agent":
                self._send(fault, signal.SIGKILL)
            case "slow-death":
                self._kill_slowly(fault)
            case "slow-write":
                self._site.get_disk(fault.host).limit_speed(_SLOW_BYTES_PER_SECOND)
            case "stuck":
                fault.stopped = self._send(fault, signal.SIGSTOP)
            case "shutdown":
                self._send(fault, signal.SIGTERM)
            case "power":
                self._switch_off(fault.host)
            case "freeze" | "freeze-long":
                self._hosts.freeze(fault.host)
            case "delay":
                self._hosts.delay(fault.host, ms=60, jitter_ms=30, loss_percent=3)
            case "steps-full" | "home-full":
                _fill_disk(self._get_filler(fault))
            case "clock":
                jump = self._draw.choice(_CLOCK_JUMPS_S)
                (self._site.folder / "clocks" / fault.host).write_text(str(jump))
            case _:
                self._lay_cuts()

    def end(self, fault):
        if fault in self._under_way:
            self._under_way.remove(fault)
            self._mend(fault)
        fault.ended = time.monotonic()

    def release_slow_deaths(self, host=None):
        """Let the held processes of one host, or of all hosts, die now."""
        for fault in self._under_way:
            if host in (None, fault.host):
                for death in fault.slow_deaths:
                    death.release()

    def _mend(self, fault):
        has_power = self._hosts.has_power(fault.host)
        match fault.kind:
            case "stuck":
                for process in fault.stopped:
                    with suppress(psutil.NoSuchProcess):
                        process.resume()
            case "slow-death":
                for death in fault.slow_deaths:
                    death.release()
            case "slow-write":
                self._site.get_disk(fault.host).lift_limit()
            case "power" | "shutdown":
                self._switch_off(fault.host)
                self._site.boot(fault.host)
                self._lay_cuts()
            case "freeze" | "freeze-long" if has_power:
                self._hosts.thaw(fault.host)
            case "delay" if has_power:
                self._hosts.stop_delaying(fault.host)
            case "steps-full" | "home-full":
                self._get_filler(fault).unlink(missing_ok=True)
            case kind if kind in _CUTS:
                self._hosts.heal()
                self._lay_cuts()

    # -- processes ----------------------------------------------------------------------------

    def _send(self, fault, number):
        """Send a signal to the victims of a fault, and return those that got it."""
        reached = []
        for victim in self._find_victims(fault):
            with suppress(psutil.NoSuchProcess):
                victim.send_signal(number)
                reached.append(victim)
        fault.has_hit = bool(reached)
        return reached

    def _kill_slowly(self, fault):
        """Kill the victim of a fault, and hold it in its exit until the fault ends."""
        for victim in self._find_victims(fault):
            # The kernel refuses to trace a process that has just ended, or that is held already.
            with suppress(ProcessLookupError, PermissionError, psutil.NoSuchProcess):
                fault.slow_deaths.append(SlowDeath(victim.pid))
                victim.kill()
        fault.has_hit = bool(fault.slow_deaths)

    def _switch_off(self, host):
        # A test host is off only once its processes are gone, so none of them may be held.
        self.release_slow_deaths(host)
        self._hosts.kill(host)

    def _find_victims(self, fault):
        if fault.kind in ("agent", "stuck"):
            agent = self._site.find_agent(fault.host)
            return [] if agent is None else [agent]
        processes = self._site.list_processes(fault.host)
        if fault.kind == "writer":
            return [process for process, command in processes if "checkpoint.writer" in command]
        if fault.kind in KILLS_OF_WORKERS:
            start = self._find_last_start(fault.target)
            return [process for process, _ in processes if _has_recorded(process, start)]
        return [process for process, _ in processes]

    def _find_last_start(self, target):
        """Return the newest start of a worker, or of any worker of a role."""
        starts = self._history.find("start")
        return [start for start in starts if target in (start.worker, start.role)][-1]

    # -- disks and cables ---------------------------------------------------------------------

    def _get_filler(self, fault):
        if fault.kind == "steps-full":
            return self._site.folder / "steps" / "filler"
        return self._site.get_home(fault.host) / "filler"

    def _lay_cuts(self):
        """Drop the packets that the faults under way drop."""
        for fault in self._under_way:
            for sender, receiver in self._list_cut_links(fault):
                if self._hosts.has_power(receiver):
                    self._hosts.cut_one_way(sender, receiver)

    def _list_cut_links(self, fault):
        """Return the pairs of sender and receiver between which a fault lets nothing pass."""
        inside = [fault.host]
        outside = [host for host in self._job_hosts if host not in fault.list_hosts()]
        if fault.kind in ("pair", "one-way"):
            outside = [fault.other_host]
        elif fault.kind == "split":
            inside = fault.list_hosts()

        links = []
        if fault.kind in _CUTS and fault.kind != "deaf":
            links += product(inside, outside)
        if fault.kind in _CUTS and fault.kind not in ("mute", "one-way"):
            links += product(outside, inside)
        return links


def _has_recorded(process, start):
    """Tell whether a process of the machine is the one that made the record `start` on a host."""
    with suppress(psutil.NoSuchProcess, OSError), open(f"/proc/{process.pid}/status") as status:
        pids = next(line for line in status if line.startswith("NSpid:"))
        pid_on_host = int(pids.split()[-1])
        # Pids repeat after a reboot.
        return (pid_on_host, read_start_ticks(process.pid)) == (start.pid, start.started_ticks)
    return False


def _fill_disk(filler):
    with suppress(OSError), open(filler, "ab", buffering=0) as file:
        while True:
            file.write(bytes(1 << 20))
