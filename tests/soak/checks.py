"""Check the history of a soak against the manual's promises.

Each check yields a sentence for every violation. Where the manual allows an exception, a comment
names it.
"""

import json
from collections import Counter, defaultdict
from itertools import accumulate, pairwise
from typing import NamedTuple

from tests.soak.job import BATCH_SIZE, PROMPT_SHARDS, SAMPLES, train_step
from tests.soak.schedule import KILLS_OF_WORKERS

_EXIT_HOST_LOST = 69
_EXIT_KILLED = 137
_WAKING_S = 3
"""A host that was frozen or cut off may run for about 2 s more before it kills its workers."""


class Violation(NamedTuple):
    promise: str
    text: str


def check_all(outcome, site):
    """Return the violations of a soak that has ended."""
    return [
        Violation(promise, text)
        for promise, check in CHECKS.items()
        for text in check(outcome, site)
    ]


def _is_on_struck_host(outcome, entry, kinds=None):
    """Tell whether a record was made during a fault that may have lost its host."""
    for fault in outcome.faults:
        is_of_kind = fault.may_lose_host if kinds is None else fault.kind in kinds
        is_during = fault.began < entry.time < fault.ended + _WAKING_S
        # A split takes either side from the master.
        is_there = entry.host in fault.list_hosts() or fault.kind == "split"
        if is_of_kind and is_during and is_there:
            return True
    return False


# -- the job's end ----------------------------------------------------------------------------


def _has_lost_quorum(outcome):
    """Tell whether the job ended because two hosts were struck at once, which may be voters."""
    # If no master was left to write the job's end down, it has no exit code.
    says_so = "QuorumLost" in outcome.last_screen and outcome.exit_code in (_EXIT_HOST_LOST, None)
    if not outcome.faults or not says_so:
        return False
    last_began = outcome.faults[-1].began
    struck = set()
    for fault in outcome.faults[-2:]:
        silences_host = fault.may_lose_host or fault.kind in ("cut", "freeze")
        if silences_host and fault.ended + outcome.setup.heartbeat_timeout > last_began:
            struck.update(fault.list_hosts())
    return len(struck) >= 2


def _find_fatal_kill(outcome):
    if outcome.setup.restarts:
        return None
    kills = (fault for fault in outcome.faults if fault.kind in KILLS_OF_WORKERS)
    return next((kill for kill in kills if kill.has_hit), None)


def check_exit(outcome, site):
    if _has_lost_quorum(outcome):
        return
    screen = outcome.last_screen
    kill = _find_fatal_kill(outcome)
    expected = 0 if kill is None else _EXIT_KILLED
    if outcome.exit_code != expected:
        yield f"the exit code is {outcome.exit_code}, not {expected}:\n{screen[-1500:]}"
    elif kill is not None:
        first_failure = [line for line in screen.splitlines() if line.startswith("first")]
        if kill.target.replace("-", " rank ") not in "".join(first_failure):
            yield f"{kill.target} was killed, but the screen says {first_failure}"

    if outcome.exit_code == 0 and not outcome.history.find("final"):
        yield "the job has finished, though its trainer has not"

    # A host that was in the job to its end exits with the job's code.
    if outcome.exit_code == 0:
        last_joins = {join.host: join for join in outcome.joins if join.has_joined()}
        may_have_lost_hosts = any(fault.may_lose_host for fault in outcome.faults[-2:])
        for join in last_joins.values():
            code = join.process.poll()
            if code != 0 and not may_have_lost_hosts:
                yield f"join on {join.host} gives {code}: {join.log.read_text()[-300:]}"


def check_crashes(outcome, site):
    for join in outcome.joins:
        # The lines of workers have a prefix, so this is a traceback of the command itself.
        output = join.log.read_text()
        if "\nTraceback" in output:
            yield f"join on {join.host}: {output.splitlines()[-1]}"

    if _has_lost_quorum(outcome):
        return
    kill = _find_fatal_kill(outcome)
    for crash in outcome.history.find("crash"):
        # In a gang, torch raises these after any loss.
        is_of_torch = outcome.setup.uses_torch and crash.type in (
            "RuntimeError",
            "DistNetworkError",
        )
        is_after_end = kill is not None and crash.time > kill.began
        if not (is_of_torch or is_after_end or _is_on_struck_host(outcome, crash)):
            yield f"{crash.process}: {crash.type}: {crash.text}"


def check_leftovers(outcome, site):
    for host in outcome.setup.hosts:
        left = [command for _, command in site.list_processes(host)]
        left += site.hosts.path(host, "/dev/shm").iterdir()
        # A host that loses its power keeps the job's sockets, until a later job sweeps them.
        has_rebooted = any(
            fault.host == host and fault.kind in ("power", "shutdown") for fault in outcome.faults
        )
        if not has_rebooted:
            left += site.hosts.path(host, "/tmp").glob("runtime-0/*")
        if left:
            yield f"{host} still has {left}"


# -- training ---------------------------------------------------------------------------------


def check_barriers(outcome, site):
    for early in outcome.history.find("early barrier"):
        if not _is_on_struck_host(outcome, early):
            yield f"{early.process} passed at step {early.step} before all had arrived"


def check_state(outcome, site):
    """Compare the state at each step with that of one process that meets no faults."""
    history = outcome.history
    states = history.find("step") + history.find("restored") + history.find("final")
    last_step = max((state.step for state in states), default=0)
    reference = site.run_python("-m", "tests.soak.job", last_step)
    assert reference.returncode == 0, reference.stderr
    batches = json.loads(reference.stdout.splitlines()[-1])
    weights = list(accumulate(batches, train_step, initial=1))
    for state in states:
        if state.weight != weights[state.step]:
            yield f"{state.process} has another state at step {state.step} ({state.kind})"


def check_samples(outcome, site):
    # A step that was repeated after a restart counts once, as its last attempt made it.
    attempts = defaultdict(lambda: defaultdict(list))
    for step in outcome.history.find("step"):
        attempts[step.step][step.incarnation] += step.samples
    samples = {step: by_attempt[max(by_attempt)] for step, by_attempt in attempts.items()}

    steps_per_epoch = SAMPLES // BATCH_SIZE
    last_step = max((final.step for final in outcome.history.find("final")), default=0)
    for first in range(1, last_step, steps_per_epoch):
        steps = range(first, first + steps_per_epoch)
        seen = [sample for step in steps for sample in samples[step]]
        if sorted(seen) != list(range(SAMPLES)):
            yield f"the epoch from step {first} has {len(seen)} samples, {len(set(seen))} different"


def check_checkpoints(outcome, site):
    history = outcome.history
    commits = history.find("committed")
    started = {start.process: start.time for start in history.find("start")}
    for restored in history.find("restored"):
        earlier = [commit.step for commit in commits if commit.time < started[restored.process]]
        newest = max(earlier, default=0)
        if restored.step < newest:
            yield f"{restored.process} restored step {restored.step}, though {newest} was committed"
    steps_by_incarnation = defaultdict(set)
    for restored in history.find("restored"):
        # A rank that was declared lost may wake long after the others have gone on.
        if not _is_on_struck_host(outcome, restored):
            steps_by_incarnation[restored.incarnation].add(restored.step)
    for incarnation, steps in steps_by_incarnation.items():
        if len(steps) > 1:
            yield f"the ranks of incarnation {incarnation} restored the steps {sorted(steps)}"
    if not commits:
        return

    steps = sorted({commit.step for commit in commits})
    verification = site.run_command("ckpt", "verify", "steps", *steps)
    if verification.returncode != 0:
        yield (verification.stdout + verification.stderr)[-300:]


def check_weights(outcome, site):
    for torn in outcome.history.find("torn weights"):
        yield f"version {torn.version} is torn in {torn.process}"
    loaded = defaultdict(int)
    for weights in outcome.history.find("weights"):
        if weights.version < loaded[weights.process]:
            yield f"{weights.process} got version {weights.version} after {loaded[weights.process]}"
        loaded[weights.process] = weights.version


# -- the master's services --------------------------------------------------------------------


def check_kv(outcome, site):
    history = outcome.history
    writes = history.find("wrote counter")
    for count, times in Counter(write.count for write in writes).items():
        if times > 1:
            yield f"{times} writes of {count} on one version were acknowledged"

    refused = {write.token for write in history.find("refused write")}
    acknowledged = 0
    pending_writes = writes[::-1]
    for read in sorted(history.find("read counter"), key=lambda read: read.began):
        while pending_writes and pending_writes[-1].time < read.began:
            acknowledged = max(acknowledged, pending_writes.pop().count)
        if read.count < acknowledged:
            yield f"{read.process} read {read.count} after {acknowledged} was acknowledged"
        if read.seen_token in refused:
            yield f"{read.process} saw a write that was refused"


def check_lock(outcome, site):
    history = outcome.history
    # A process that exits gives its lock up while its daemon threads still run.
    exits = [error for error in history.find("error") if error.type in ("Closed", "MisuseError")]
    newest = None
    for holder in history.find("in lock"):
        if newest is None or holder.number > newest.number:
            newest = holder
        if holder.process == newest.process:
            continue
        is_exiting = any(
            error.process == holder.process and abs(error.time - holder.time) < 1 for error in exits
        )
        # A host that hangs cannot kill its workers before it wakes.
        is_waking = _is_on_struck_host(outcome, holder, kinds=("freeze-long", "stuck"))
        if not is_exiting and not is_waking:
            late = holder.time - newest.time
            yield f"{holder.process} held the lock {late:.2f} s after {newest.process} had got it"


def check_shards(outcome, site):
    history = outcome.history
    acks = Counter((ack.epoch, ack.shard) for ack in history.find("acked shard"))
    for (epoch, shard), times in acks.items():
        if times > 1:
            yield f"shard {shard} of epoch {epoch} was acknowledged {times} times"

    worked_on = {(work.epoch, work.shard) for work in history.find("worked on shard")}
    last_epoch = max((done.last_epoch for done in history.find("all shards done")), default=-1)
    for epoch in range(last_epoch + 1):
        for shard in range(PROMPT_SHARDS):
            if (epoch, shard) not in worked_on:
                yield f"shard {shard} of epoch {epoch} was never handed out"


# -- between workers --------------------------------------------------------------------------


def check_queue(outcome, site):
    history = outcome.history
    owner_starts = [start.time for start in history.find("start") if start.role == "buffer"]
    successors = owner_starts[1:]
    puts = {put.token: put for put in history.find("put item")}
    last_got = {got.token: got.time for got in history.find("got item")}

    # Items are lost only with their owner, which is replaced within a few timeouts.
    longest_replacement = 6 * outcome.setup.heartbeat_timeout
    if history.find("final"):
        for put in puts.values():
            lost_with_owner = any(0 < at - put.began < longest_replacement for at in successors)
            if put.token not in last_got and not lost_with_owner:
                yield f"item {put.token} of {put.process} is lost"

    # An item may come twice only if it was put twice, since its first owner did not answer, or died
    # before the producer had heard of the ack.
    last_held = {got.token: got.time for got in _list_gets_that_count(history)}
    for ack in history.find("acked item"):
        put = puts.get(ack.token)
        if put is None or last_held.get(ack.token, 0) <= ack.time:
            continue
        has_met_successor = any(put.began < at < put.time + 1 for at in successors)
        has_outlived_owner = any(put.began < at < last_held[ack.token] for at in successors)
        if put.attempts == 1 and not has_met_successor and not has_outlived_owner:
            yield f"item {ack.token} came again after its ack"


def _list_gets_that_count(history):
    """Leave out the items that a process could not ack, because it had been declared lost.

    A frozen process records such an item when it wakes, which may be after its successor's ack.
    """
    lost = {crash.process for crash in history.find("crash") if "was declared lost" in crash.text}
    acked = {(ack.process, ack.token) for ack in history.find("acked item")}
    return [
        got
        for got in history.find("got item")
        if got.process not in lost or (got.process, got.token) in acked
    ]


def check_group(outcome, site):
    for graded in outcome.history.find("graded"):
        if graded.results != graded.expected:
            yield f"{graded.process} got {graded.results}, not {graded.expected}"

    requests = defaultdict(list)
    for run in outcome.history.find("grader ran"):
        requests[run.process, run.pid].append(run.request)
    for (process, _), numbers in requests.items():
        for earlier, later in pairwise(numbers):
            if later <= earlier:
                yield f"{process} ran request {later} after request {earlier}"


CHECKS = {
    "the documented exit code": check_exit,
    "only documented errors": check_crashes,
    "nothing left on a host": check_leftovers,
    "no barrier opens early": check_barriers,
    "the state of a run without faults": check_state,
    "each sample once": check_samples,
    "committed steps stay": check_checkpoints,
    "weights are whole and never go back": check_weights,
    "kv is linearizable": check_kv,
    "one lock holder": check_lock,
    "each shard once": check_shards,
    "queue items come once": check_queue,
    "a group answers each call once": check_group,
}
