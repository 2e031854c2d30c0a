"""Which faults a soak plays, and the words in which a schedule is printed and typed.

A schedule is a list of rounds, separated by commas. A round is one fault, or several joined by "+",
which begin a second apart. A fault is KIND:TARGET:SECONDS, and its target is "master", a worker or
a host. For example: `power:master:20,kill:trainer-0:0+agent:host2:0`.
"""

from typing import NamedTuple


class Kind(NamedTuple):
    shortest: float
    longest: float
    """How long a drawn fault lasts, in heartbeat timeouts."""
    may_lose_host: bool


KINDS = {
    "kill": Kind(0, 0, False),  # SIGKILL to a worker
    "slow-death": Kind(0.5, 2.6, False),  # SIGKILL to a worker that takes this long to die
    "writer": Kind(0, 0, False),  # SIGKILL to a checkpoint writer
    "agent": Kind(0, 0, True),  # SIGKILL to the agent
    "stuck": Kind(0.2, 2, True),  # SIGSTOP to the agent
    "power": Kind(0.1, 2, True),
    "shutdown": Kind(0.1, 0.5, True),  # SIGTERM to all processes, and then a reboot
    "freeze": Kind(0.1, 0.4, False),
    "freeze-long": Kind(1.4, 2, True),
    "cut": Kind(0.1, 0.33, False),
    "cut-long": Kind(1.4, 2, True),
    "deaf": Kind(0.2, 2, True),  # the host receives nothing
    "mute": Kind(0.2, 2, True),  # nothing that the host sends arrives
    "pair": Kind(0.2, 2, True),  # a cut between two hosts
    "one-way": Kind(0.2, 2, True),  # the same, in one direction
    "split": Kind(1.4, 2, True),  # two hosts are cut off from the others
    "delay": Kind(0.5, 1, False),  # late and lost packets
    "steps-full": Kind(0.4, 0.8, False),  # the disk of the checkpoints is full
    "slow-write": Kind(0.5, 2.6, False),  # a host writes its checkpoints slowly
    "home-full": Kind(0.4, 0.8, False),  # the disk of the logs is full
    "clock": Kind(0, 0, False),  # the wall clock jumps
}
KILLS_OF_WORKERS = ("kill", "slow-death")
_TRAINERS = ["trainer-0", "trainer-1"]
_WORKERS = [*_TRAINERS, "rollout-0", "rollout-3", "buffer-0", "grading-0", "grader"]
_SHARE_OF_DOUBLE_FAULTS = 0.35


class Planned(NamedTuple):
    kind: str
    target: str
    seconds: float

    def __str__(self):
        return f"{self.kind}:{self.target}:{self.seconds:g}"


def draw_schedule(draw, rounds, setup):
    """Return a schedule with so many rounds, chosen by the random generator `draw`."""
    schedule = []
    for _ in range(rounds):
        count = 2 if draw.random() < _SHARE_OF_DOUBLE_FAULTS else 1
        schedule.append([_draw_fault(draw, setup) for _ in range(count)])
    if not setup.restarts:
        # This job must survive all of the above, and end by a kill with the right first failure.
        schedule.append([Planned("kill", draw.choice(["trainer-1", "rollout-2"]), 0)])
    return schedule


def _draw_fault(draw, setup):
    # The two commonest faults of real jobs come more often.
    kind = draw.choice([*KINDS, "kill", "power", "power"])
    if kind in KILLS_OF_WORKERS and not setup.restarts:
        kind = "agent"

    needs_trainer = kind in ("writer", "slow-write")
    target = draw.choice(_TRAINERS if needs_trainer else _WORKERS)
    if kind not in KILLS_OF_WORKERS and not needs_trainer:
        target = draw.choice(["master", "master", target, target, draw.choice(setup.hosts)])
    timeouts = draw.uniform(KINDS[kind].shortest, KINDS[kind].longest)
    return Planned(kind, target, round(timeouts * setup.heartbeat_timeout, 1))


def format_schedule(schedule):
    return ",".join("+".join(map(str, faults)) for faults in schedule)


def parse_schedule(text):
    return [[_parse_fault(one) for one in faults.split("+")] for faults in text.split(",")]


def _parse_fault(text):
    kind, target, seconds = text.split(":")
    if kind not in KINDS:
        raise ValueError(f"{kind!r} is no kind of fault; there are {', '.join(KINDS)}")
    return Planned(kind, target, float(seconds))
