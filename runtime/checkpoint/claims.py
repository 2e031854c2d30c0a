"""Give a folder to one living job. All calls block.

A job writes its *claim* into the folder before it first saves there, and renews it with a
heartbeat. On the same host, the next job sees at once whether the owner's agent has ended.
Elsewhere it watches the claim, and takes the folder if that stays the same. No clocks are compared.

An owner that was only frozen, or between two workers, may lose the folder in that way. The new
claim names it among the earlier jobs, and it can then neither save nor restore there.
"""

from __future__ import annotations

import json
import os
import secrets
import time
from contextlib import suppress
from functools import partial
from hashlib import sha256
from typing import Any

from runtime.base import waits
from runtime.base.wait_records import OpenWait
from runtime.calls import context
from runtime.errors import CheckpointError
from runtime.processes import proctable
from runtime.processes.jobdir import locate_stop_note
from runtime.storage.store import Store, put
from runtime.worker.watcher.hidden_threads import HiddenThread

_CLAIM_FILE = ".job"
_HEARTBEAT_S = 1.5
_WATCHED_HEARTBEATS = 5
"""For how many heartbeats a claim must stay the same until its job counts as ended."""

_claimed: set[tuple[str, str]] = set()
"""The job and the path of each claim that this process renews."""


def identify_job() -> str:
    """Return the name of this worker's job in a claim, or "" if this process is no worker."""
    spec = context.get_identity()
    # A program that drives a job may outlive it.
    if spec is None or spec.info.role not in spec.job.roles:
        return ""
    # Users may give two jobs one id. But their keys differ, or on a single host their folders.
    unique = sorted(spec.security[2]) if spec.security else os.path.dirname(spec.address)
    return f"{spec.job_id} ({sha256(ascii(unique).encode()).hexdigest()[:8]})"


def claim_folder(store: Store) -> None:
    """Take a folder for this job's saves. Raise `CheckpointError` if a living job has it."""
    job = identify_job()
    if not job or (job, store.path) in _claimed:
        return
    with (
        waits.Wait(lambda: [OpenWait("checkpoint", f"the claim of {store.path}")]),
        suppress(OSError),  # The save reports a store that fails.
    ):
        claim = check_claim(store, job)
        while claim.get("job", job) != job and _is_owner_running(store, claim):
            claim = check_claim(store, job)
            if claim.get("job", job) != job and not claim["is_stopping"]:
                raise CheckpointError(
                    f"the job {claim['job']} is running, and saves in {store.path}: stop it, or "
                    "give each job its own folder"
                )
        store.create()
        _write_claim(store, job, claim)
    # Also after a failure, since held saves must not wait for the store again and again.
    _claimed.add((job, store.path))
    HiddenThread(partial(_renew_claim, store, job))


def check_claim(store: Store, job: str) -> dict[str, Any]:
    """Return the folder's claim, or {}. Raise `CheckpointError` if `job` has lost the folder."""
    claim = _read_claim(store) if job else {}
    if job in claim.get("earlier_jobs", ()):
        raise CheckpointError(
            f"the job {claim['job']} has taken {store.path} over from this one, so the steps there "
            "may be of another training: give each job its own folder"
        )
    return claim


def _is_owner_running(store: Store, claim: dict[str, Any]) -> bool:
    """Watch a claim's job for some seconds, in which one that has just been killed is gone."""
    is_here = claim["place"] == _describe_place(store)
    for _ in range(_WATCHED_HEARTBEATS):
        if is_here and not proctable.is_alive(proctable.ProcessInfo(*claim["agent"])):
            return False
        time.sleep(_HEARTBEAT_S)
    return is_here or _read_claim(store) != claim


def _renew_claim(store: Store, job: str) -> None:
    """Renew a claim until this job ends, or another has the folder. The next save then raises."""
    while (claim := _read_claim(store)).get("job", job) == job == identify_job():
        if claim:
            with suppress(OSError):
                _write_claim(store, job, claim)
        time.sleep(_HEARTBEAT_S)
    _claimed.discard((job, store.path))


def _write_claim(store: Store, job: str, last: dict[str, Any]) -> None:
    spec = context.get_identity()
    agent = proctable.read_process(spec.agent_pid)
    claim = {
        "job": job,
        "earlier_jobs": sorted({*last.get("earlier_jobs", ()), last.get("job", job)} - {job}),
        "place": _describe_place(store) if agent else "",
        "agent": agent,
        "is_stopping": os.path.islink(locate_stop_note(spec.address)),
        "heartbeat": secrets.token_hex(4),
    }
    put(store, _CLAIM_FILE, [json.dumps(claim).encode()])


def _read_claim(store: Store) -> dict[str, Any]:
    with suppress(OSError, ValueError, TypeError):
        return dict(json.loads(store.read(_CLAIM_FILE)))
    return {}


def _describe_place(store: Store) -> str:
    """Return a text that is equal where the pids are the same, and the folder is no copy."""
    return f"{os.uname().nodename} {os.readlink('/proc/self/ns/pid')} {store.path}"
