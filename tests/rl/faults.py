"""Strike the RL example on three test hosts and a spare, and audit what it has trained."""

import random
import subprocess
import sys
import time
from typing import NamedTuple

from tests.rl import audit
from tests.rl.job import BAD_PROMPTS, SMALL, make_audited_options, name_bad_prompt_file
from tests.support.gpus import standin_env
from tests.support.job import ROOT
from tests.weights.faults import Journals

HOST_COUNT = 5
ROLES = ["trainer", "agent", "engine", "tool"]

_JOB_HOSTS = ["host1", "host2", "host3", "host4"]
_LAUNCHING_HOST = "host5"
_TIMEOUT_S = 3
"""After this time a call or a transfer of weights is given up."""
_PATIENCE_S = 300
_CONFIG = SMALL | {
    "max_staleness": 2,
    "prefetch": 1,
    "call_timeout": _TIMEOUT_S,
    "prompt_timeout": 2 * _TIMEOUT_S,
}
_ENDLESS_EPOCHS = 100_000


class Fault(NamedTuple):
    """What is done to whom: a role, a "prompt", a "host", the "master" or the "launcher"."""

    kind: str
    target: str


class Outcome(NamedTuple):
    """What followed one fault."""

    fault: Fault
    victim: str
    step: int
    recovered_s: float
    """The time from the fault until the job had trained on prompts that began after it."""

    def describe(self):
        what = f"{self.fault.kind} {self.fault.target} ({self.victim})"
        return f"{what:42} at step {self.step:4}: goes on after {self.recovered_s:.1f} s"


def draw_faults(count, seed):
    """Return `count` faults. Each launch gets some of every kind, and ends with its launcher."""
    chance = random.Random(seed)
    faults = []
    while len(faults) < count:
        # The job file allows three restarts of the trainers, and the hosts allow two losses.
        kills = [Fault("kill", role) for role in ROLES + chance.choices(ROLES, k=2)]
        freezes = [Fault("freeze", role) for role in chance.sample(ROLES, 3)]
        of_launch = [*kills, *freezes, Fault("kill", "host"), Fault("kill", "master")]
        of_launch += [Fault(kind, "prompt") for kind in BAD_PROMPTS]
        chance.shuffle(of_launch)
        faults += [*of_launch, Fault(chance.choice(["stop", "kill"]), "launcher")]
    return faults[:count]


class StruckRun:
    """One training run, which takes several launches. Each resumes from the one before."""

    def __init__(self, folder, hosts, seed, gpus=0):
        self._folder = folder
        self._hosts = hosts
        self._chance = random.Random(seed)
        self._env = {"HOME": str(folder), "RUNTIME_WEIGHTS_STALL_TIMEOUT_S": str(_TIMEOUT_S)}
        if gpus:
            self._env |= standin_env(gpus)
            self._env["PYTHONPATH"] += f":{ROOT}"
        self._journals = Journals(folder / "journals")
        self._screen_file = folder / "screen.txt"
        self._launcher = None
        self._trainers = 2
        self._lost_hosts = []
        self._bad_since = {}

    def __enter__(self):
        self._launch(_ENDLESS_EPOCHS)
        return self

    def __exit__(self, *_):
        self._launcher.terminate()
        self._launcher.wait(_PATIENCE_S)

    def inject(self, fault):
        """Strike at a random moment, and wait until the job has got over it."""
        last_step = self._wait_for_steps(1)
        time.sleep(self._chance.uniform(0, 0.5))
        struck_at = time.monotonic()
        if fault.target == "launcher":
            self._end_launch(fault.kind)
            self._launch(_ENDLESS_EPOCHS)
            victim = f"resumes on {self._trainers}"
        elif fault.target == "prompt":
            victim = self._spoil_prompt(BAD_PROMPTS[fault.kind])
        elif fault.target in ROLES:
            victim = self._strike_worker(fault)
        else:
            victim = self._strike_host(fault, master=last_step["master"])
        # The first batches may have been complete before the fault.
        self._wait_for_steps(_CONFIG["max_staleness"] + 2)
        return Outcome(fault, victim, last_step["step"], time.monotonic() - struck_at)

    def finish(self):
        """Stop the job, let a last launch complete its epoch, and return the audit's findings."""
        self._end_launch("stop")
        steps_begun = len(self.list_steps()[1]) + _CONFIG["max_staleness"] + 1
        prompts_begun = steps_begun * _CONFIG["prompts_per_step"] + len(self.list_skipped())
        epochs = prompts_begun // _CONFIG["prompts"] + 1
        # No fault strikes this launch, so it needs neither a spare nor all hosts.
        self._launch(epochs, hosts=_JOB_HOSTS[:2], spares=0)
        assert self._launcher.wait(_PATIENCE_S) == 0, self.read_screen()[-4000:]
        records, _ = self.list_steps()
        return audit.list_mistakes(records, _CONFIG | {"epochs": epochs}, self.list_skipped())

    def list_steps(self):
        """Return the records of all steps, and of those that no resume has undone."""
        self._journals.refresh()
        records = self._journals.select("step")
        return records, audit.list_kept_steps(records)

    def list_skipped(self, since=0.0):
        return [skip["prompt"] for skip in self._journals.select("skip", since=since)]

    def read_screen(self):
        return self._screen_file.read_text()

    def _launch(self, epochs, hosts=_JOB_HOSTS, spares=1):
        options = make_audited_options(_CONFIG | {"epochs": epochs}, self._trainers)
        options += ["--hosts", ",".join(hosts), "--spares", str(spares), "--log-dir", "logs"]
        if self._trainers == 2:  # Three would not find a host each after two losses.
            options += ["--set=roles.trainer.nproc_per_node=1"]
        command = [sys.executable, "-m", "runtime.launch", *options]
        with open(self._screen_file, "a") as screen:
            streams = {"stdin": subprocess.DEVNULL, "stdout": screen, "stderr": screen}
            self._launcher = self._hosts.popen(
                _LAUNCHING_HOST, *command, cwd=self._folder, env=self._env, **streams
            )

    def _end_launch(self, kind):
        """End the job, bring the lost hosts back, and choose another number of trainers."""
        if kind == "stop":
            self._launcher.terminate()
        else:
            self._launcher.kill()
        self._launcher.wait(_PATIENCE_S)
        for host in self._lost_hosts:
            if not self._hosts.has_power(host):
                self._hosts.boot(host)
        self._lost_hosts.clear()
        self._trainers = self._chance.choice([n for n in (1, 2, 3) if n != self._trainers])

    def _spoil_prompt(self, prompt):
        """Make a prompt fail until it is put off or skipped, so that faults strike its repeats."""
        began = time.monotonic()
        self._bad_since[prompt] = began
        (self._folder / name_bad_prompt_file(prompt)).touch()

        def has_failed():
            failures = self._journals.select("bad prompt", since=began)
            return prompt not in self._bad_since or prompt in [one["prompt"] for one in failures]

        self._wait_until(has_failed)
        return f"number {prompt}"

    def _heal_skipped_prompts(self):
        for prompt, since in list(self._bad_since.items()):
            if prompt in self.list_skipped(since):
                (self._folder / name_bad_prompt_file(prompt)).unlink()
                del self._bad_since[prompt]

    def _strike_worker(self, fault):
        count = self._trainers if fault.target == "trainer" else 2
        name = f"{fault.target}-{self._chance.randrange(count)}"
        process = self._find_process(name)
        if fault.kind == "kill":
            self._send_signal("KILL", process["host"], process["pid"])
            self._wait_until(lambda: self._find_process(name) != process)
            return name

        self._send_signal("STOP", process["host"], process["pid"])
        if fault.target == "trainer":
            time.sleep(self._chance.uniform(0, 2 * _TIMEOUT_S))
        else:
            # The job must go on without it. Its late answers then come from old weights.
            self._wait_for_steps(_CONFIG["max_staleness"] + 2)
        self._send_signal("CONT", process["host"], process["pid"])
        return name

    def _strike_host(self, fault, master):
        """Take the power of a host that has workers, or kill the runtime's agent on the master."""
        names = [f"trainer-{rank}" for rank in range(self._trainers)]
        names += [f"{role}-{rank}" for role in ROLES[1:] for rank in range(2)]
        processes = {name: self._find_process(name) for name in names}
        host = master
        if fault.target == "host":
            host = self._chance.choice(sorted({one["host"] for one in processes.values()} - {host}))
        lost_names = [name for name in names if processes[name]["host"] == host]
        if fault.target == "master" and lost_names:
            self._send_signal("KILL", host, processes[lost_names[0]]["agent_pid"])
        else:
            self._hosts.kill(host)
        self._lost_hosts.append(host)
        self._wait_until(lambda: all(self._find_process(name)["host"] != host for name in names))
        return f"{host}, with {len(lost_names)} workers"

    def _find_process(self, name):
        return self._journals.select("start", name)[-1]

    def _send_signal(self, name, host, pid):
        self._hosts.exec(host, "sh", "-c", f"kill -s {name} {pid}")

    def _wait_for_steps(self, count):
        """Wait for so many further steps, and return the record of the last."""
        began = time.monotonic()
        self._wait_until(lambda: len(self._journals.select("step", since=began)) >= count)
        return self._journals.select("step")[-1]

    def _wait_until(self, condition):
        deadline = time.monotonic() + _PATIENCE_S
        self._journals.refresh()
        while not condition():
            if self._launcher.poll() is not None or time.monotonic() > deadline:
                raise AssertionError(f"the job does not go on:\n{self.read_screen()[-4000:]}")
            time.sleep(0.1)
            self._journals.refresh()
            self._heal_skipped_prompts()
