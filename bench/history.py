"""Measure what a month of short-lived actors costs the master and the commands, in CPU time.

The real master plays the actors, without processes. The commands read the files of such a job.
"""

from __future__ import annotations

import json
import os
import socket
import statistics
import subprocess
import sys
import time
import urllib.request
from pathlib import Path
from typing import Any

from bench import common, timing
from bench.results import Row
from bench.scale_master import PlayedJob
from runtime.base.messages import decode, encode
from runtime.control.membership.events import HostsChanged
from runtime.control.membership.messages import ReportExit
from runtime.control.membership.temporary_role_messages import AddTemporaryRole
from runtime.control.messages import Envelope
from runtime.control.state_machine import CallId, Emit, Fail
from runtime.plan.job_setup import RoleDescription
from runtime.status import jobs
from runtime.status.history.event_log import JobEvent, append_events
from runtime.status.history.history_files import locate_history_files, name_agent
from runtime.status.outcome import store_outcome
from runtime.status.records import JobHost, JobRecord
from runtime.status.report import Outcome

RESTARTS = 30
PLAYED_ACTORS = 9000
"""So many fill all of the master's tables of ended workers. Further numbers are skipped."""
COMMANDS = ("status", "why", "logs --role trainer", "logs --role Env.7", "dashboard")
TOKEN = "t" * 32


class EpisodeJob(PlayedJob):
    """A gang on one host, beside which one actor runs after the other."""

    def __init__(self, episodes: int) -> None:
        super().__init__(hosts=1)
        self.play(PlayedJob.start)
        host = JobHost("host", "~/logs", machine=socket.gethostname())
        self.record = JobRecord("month", "month", 1.0, (host,), "@agent-0.0")
        self.episodes = 0
        self._now = 1.0
        # While no time passes, the master announces nothing, so the past is played faster.
        for _ in range(min(episodes - 1, PLAYED_ACTORS)):
            self.play_episode(duration_s=0)
        self.skip_to(episodes)

    def skip_to(self, number: int) -> None:
        """Play the episode of this number next."""
        self.episodes = number - 1
        membership: Any = self.master.plane.state_machines[AddTemporaryRole.state_machine]
        membership._job.additions = self.episodes
        self.play_episode()

    def play_episode(self, duration_s: float = 26) -> float:
        """Start an actor and end it, every second one by a failure. Return the CPU time."""
        began_at = time.process_time()
        self.episodes += 1
        role = RoleDescription("Env", "simple", 1, policy="never", max=0)
        self._ask(AddTemporaryRole(role, b"", owned=False))
        self._now += duration_s
        peer = f"Env.{self.episodes}-0.{self.episodes:04x}0000"
        self._ask(ReportExit(peer, code=self.episodes % 2, cause="exit"))
        return time.process_time() - began_at

    def _ask(self, request: Any) -> None:
        """Have the master serve a request, and update the record as agent and launcher do."""
        agent = self.record.peer
        self.last_numbers[agent] += 1
        call = CallId(agent, self.last_numbers[agent])
        command = Envelope(request.state_machine, encode(request), open=[])
        for effect in self.master.handle(command, call, self._now):
            if isinstance(effect, Fail):
                raise effect.error
            if isinstance(effect, Emit) and isinstance(effect.event, HostsChanged):
                event = decode(encode(effect.event), HostsChanged)
                self.record = jobs.apply_nodes(self.record, event.nodes)
                json.dumps(jobs.encode_record(self.record))


def write_files(job: EpisodeJob, home: Path) -> None:
    """Write the record, the logs, the events and the outcome that the job would leave."""
    logs = home / "logs"
    [host] = job.record.hosts
    events_path = locate_history_files(str(logs), name_agent(host.machine, host.process)).events
    for rank in range(job.world):
        write_log(logs, "trainer", rank)
    write_log(logs, "Env.0", 0)
    events = []
    for number in range(1, job.episodes + 1):
        role = f"Env.{number}"
        (logs / "attempt_0" / role).symlink_to("Env.0")  # Links are quick to make and remove.
        kinds = ("start", "death" if number % 2 else "exit")
        events += [JobEvent(kind, f"{kind} of {role}", number, f"{role}-0", role) for kind in kinds]
        if number % (job.episodes // RESTARTS) == 0:
            events.append(JobEvent("restart", "trainer restarts", number, role="trainer"))
            append_events(events_path, events)
            events.clear()
    jobs.register(job.record, str(home / ".runtime"))
    store_outcome(Outcome(0, "finished", "month"), job.record.peer, str(logs))


def write_log(logs: Path, role: str, rank: int) -> None:
    folder = logs / "attempt_0" / role / str(rank)
    folder.mkdir(parents=True)
    (folder / "stdout.log").write_text("a line\n")


def run_command(command: str, home: Path) -> tuple[float, str]:
    """Return the CPU time of a command, and its output."""
    argv = [sys.executable, "-u", "-m", "runtime", *command.split(), "month"]
    env = common.make_environment(HOME=str(home), RUNTIME_DASHBOARD_TOKEN=TOKEN)
    with subprocess.Popen(
        argv, env=env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as process:
        assert process.stdout is not None
        if command == "dashboard":
            try:
                url_file = next(process.stdout).rpartition("cat ")[2].strip()
                url = Path(url_file).read_text()
                load_page(url.partition(f"/{TOKEN}")[0])
            finally:
                process.terminate()
        output = process.stdout.read()
        _, status, usage = os.wait4(process.pid, 0)
    assert status == 0 or command == "dashboard", output
    return usage.ru_utime + usage.ru_stime, output


def load_page(url: str) -> None:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    opener.addheaders = [("Authorization", f"Bearer {TOKEN}")]
    for document in ("overview.json", "events.json", "log.json?worker=trainer-0"):
        with opener.open(f"{url}/{document}") as answer:
            assert json.load(answer)["data"]


def measure(month_actors: int, most_actors: int) -> common.Metrics:
    """Return how many times as much each thing costs in an old job as in a young one."""
    ratios = {}
    old = EpisodeJob(month_actors)
    with common.make_workdir() as folder:
        write_files(EpisodeJob(RESTARTS), folder / "young")
        write_files(old, folder / "old")
        for command in COMMANDS:
            young_s, _ = run_command(command, folder / "young")
            old_s, output = run_command(command, folder / "old")
            assert "a line" in output or not command.startswith("logs"), output
            ratios[command] = old_s / young_s
        _, output = run_command("why --json", folder / "old")
        assert sum(event["kind"] == "restart" for event in json.loads(output)["events"]) == RESTARTS

    old.skip_to(most_actors)
    young = EpisodeJob(50)
    pairs = [
        (old.play_episode() + old.play_episode()) / (young.play_episode() + young.play_episode())
        for _ in range(50)
    ]
    return ratios | {"actor": statistics.median(pairs)}


def measure_rows(turns: int = 1) -> list[Row]:
    month_actors = RESTARTS * timing.scale_count(1000)
    most_actors = timing.scale_count(100_000)
    side = common.Side("runtime", lambda: measure(month_actors, most_actors))
    figures = common.take_turns("a long history", [side], turns)
    rows = [Row(f"actor number {most_actors:,}, against number 100", figures, "actor", "×")]
    for command in COMMANDS:
        rows.append(Row(f"`{command}` after {month_actors:,} actors", figures, command, "×"))
    return rows
