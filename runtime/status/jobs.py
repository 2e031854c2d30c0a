"""Jobs as they can be found again: a private file each, and how each one ended.

`~/.runtime/jobs/<job id>/endpoint.json` (folder 0700, file 0600) names a job's hosts and the commands that lead there.
The launcher and each master write it. What others learn of the job's hosts goes into
`learned.json` beside it, so that they never replace a master's newer file in a shared home.
A file that is not ours, or that others may write, is not believed, since we run those commands. How a job ended stands
in `read_outcome.json`: in its log folder, from its first agent, or beside the endpoint, from whoever heard of it here.
"""

from __future__ import annotations

import fcntl
import json
import os
import shutil
import socket
import stat
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from glob import glob
from typing import IO, Any

from runtime.base.version import UNSTATED, VERSION, describe_mismatch
from runtime.errors import ConfigError, MisuseError
from runtime.processes.disks import list_homes
from runtime.status.outcome import FILE as OUTCOME
from runtime.status.outcome import read_stored_outcome, store_outcome
from runtime.status.records import EndedJob, JobHost, JobRecord, RemoteShell
from runtime.status.report import Outcome

_FORMAT = 3
_FILE = "endpoint.json"
_LEARNED = "learned.json"
_LARGEST = 16 * 1024 * 1024


# Files


def find_folder(job_id: str) -> str:
    """Where a job's file is."""
    places = _folders(job_id)
    found = [path for place in places if os.path.exists(path := f"{place}/{_FILE}")]
    return os.path.dirname(max(found, key=os.path.getmtime)) if found else places[0]


def register(endpoint: JobRecord, home: str = "") -> None:
    """Write a job's file, in one of the `list_homes`. Raises `OSError`."""
    _write(os.path.join(_made(endpoint.job_id, home), _FILE), encode_record(endpoint))


def extend(job: JobRecord) -> None:
    """Store what `job` adds to this machine's record of it. Raises `OSError` and `ConfigError`."""
    stored = read(job.job_id)
    if adds_to(stored, job):
        _write(os.path.join(find_folder(job.job_id), _LEARNED), encode_record(merge(job, stored)))


def register_or_extend(job: JobRecord, home: str) -> bool:
    """Let the job be found on this machine. Return whether it had no record here before."""
    with suppress(ConfigError):
        if read(job.job_id).peer == job.peer:
            extend(job)
            return False
    register(job, home)
    return True


def merge(job: JobRecord, other: JobRecord) -> JobRecord:
    """Combine two records of a job. Where neither is known to be newer, `job` counts.

    Hosts are only appended, and a lost one stays lost: it comes back as a new host.
    """
    if other.peer != job.peer:  # it is of another job that had this id
        return job
    hosts = list(other.hosts if len(other.hosts) > len(job.hosts) else job.hosts)
    for number, pair in enumerate(zip(job.hosts, other.hosts, strict=False)):
        hosts[number] = hosts[number]._replace(lost=any(host.lost for host in pair))
    return job._replace(hosts=tuple(hosts))


def adds_to(job: JobRecord, other: JobRecord) -> bool:
    """Return whether `other` knows of a host, or of the loss of one, that `job` does not."""
    return merge(job, other) != job


def claim_id(job_id: str, home: str) -> IO[bytes] | None:
    """A lock on an id, until it is closed; None if another launcher has it. Raises `OSError`."""
    lock = open(os.path.join(_made(job_id, home), "lock"), "ab")  # noqa: SIM115
    with suppress(OSError):  # a file system without locks
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            lock.close()
            return None
    return lock


def encode_record(endpoint: JobRecord) -> dict[str, Any]:
    """What its file holds."""
    return endpoint._asdict() | {
        "format": _FORMAT,
        "hosts": [host._asdict() for host in endpoint.hosts],
    }


def decode_record(record: dict[str, Any]) -> JobRecord:
    """Read what `encode_record` made, in today's format or an earlier one."""
    record = JobRecord._field_defaults | _migrate(record)
    job = JobRecord(*(record[key] for key in JobRecord._fields))
    return job._replace(hosts=tuple(map(_host_from, record["hosts"])))


def _migrate(record: dict[str, Any]) -> dict[str, Any]:
    number = record.get("format", 1)
    if number < 2:
        # It knew the name of the launcher's machine only.
        for host in record["hosts"]:
            if host.pop("local", False):
                host["machine"] = record["machine"]
    if number < 3:
        # Format 2 does not say whether hosts may join. Before it, none could.
        record = record | {"version": UNSTATED, "is_open": number == 2}
    return record


def _host_from(host: Mapping[str, Any]) -> JobHost:
    way = host["way"] and RemoteShell(host["way"][0], tuple(host["way"][1]))
    ranks = tuple(map(tuple, host["ranks"]))
    return JobHost(**{**host, "process": tuple(host["process"]), "ranks": ranks, "way": way})


def apply_nodes(job: JobRecord, nodes: Sequence[Mapping[str, Any]]) -> JobRecord:
    """The record with what the control plane knows of the job's hosts (`control.roster.Node`)."""
    hosts = [*job.hosts, *(_host_from(node["record"]) for node in nodes[len(job.hosts) :])]
    for number, node in enumerate(nodes):
        names = (name.rpartition("-") for name in node["started"])
        hosts[number] = hosts[number]._replace(
            name=node["name"],
            ranks=tuple((role, int(rank)) for role, _, rank in names),
            since={name: attempt for name, attempt in node["started"].items() if attempt},
            lost=node["state"] == "lost",
            joined=bool(node["record"]),
        )
    return job._replace(hosts=tuple(hosts))


def open_agent_log(job_id: str, home: str = "") -> IO[bytes]:
    """A file in the job's folder, for what has no better place. Raises `OSError`."""
    path = os.path.join(_made(job_id, home), "agent.log")
    return open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_NOFOLLOW, 0o600), "ab")


def forget(job_id: str) -> None:
    """Remove a job's file; its logs stay."""
    shutil.rmtree(find_folder(job_id), ignore_errors=True)


def read(job_id: str) -> JobRecord:
    """Read a job's record. Raises `ConfigError` saying why it is not believed, or what is wrong."""
    where = find_folder(job_id)
    job = _read_file(os.path.join(where, _FILE), job_id)
    with suppress(ConfigError):
        return merge(job, _read_file(os.path.join(where, _LEARNED), job_id))
    return job


def _read_file(path: str, job_id: str) -> JobRecord:
    try:
        _refuse_strangers(os.lstat(os.path.dirname(path)), os.path.dirname(path), stat.S_ISDIR)
        fd = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
    except OSError as error:
        raise ConfigError(f"cannot read {path}: {error.strerror}") from error
    with open(fd, "rb") as file:
        _refuse_strangers(os.fstat(fd), path, stat.S_ISREG)
        text = file.read(_LARGEST)
    version = VERSION
    try:
        record = json.loads(text)
        version = record.get("version", VERSION)
        endpoint = decode_record(record)
        float(endpoint.started)  # jobs are sorted by it
        if endpoint.job_id != job_id:
            raise ValueError(f"it is of job {endpoint.job_id!r}")
    except (ValueError, TypeError, KeyError, AttributeError) as error:
        if version != VERSION:
            mismatch = describe_mismatch(f"job {job_id}", version, "this program")
            raise ConfigError(f"cannot read {path}: {mismatch}") from error
        raise ConfigError(f"{path} is no endpoint file: {error!r}") from error
    return endpoint


def list_known() -> tuple[list[JobRecord], list[str]]:
    """Every job that has a file, the newest first; and for each file that is not believed the reason."""
    endpoints, refused = [], []
    for job_id in sorted(_names()):
        try:
            endpoints.append(read(job_id))
        except ConfigError as error:
            refused.append(str(error))
    return sorted(endpoints, key=lambda e: e.started, reverse=True), refused


def find_matching(which: str | None) -> list[JobRecord]:
    """The job of that id, else those of that name, else the only one whose id begins so; None: all. The newest first.

    Raises `MisuseError` when there is none, and `ConfigError` for a file that is not believed."""
    if which is not None and which in _names():
        return [read(which)]
    endpoints, refused = list_known()
    meant = [e for e in endpoints if which is None or which == e.name]
    if which is not None and not meant:
        meant = [e for e in endpoints if e.job_id.startswith(which)]
        if len(meant) > 1:
            raise MisuseError(describe_ambiguity(which, meant))
    if not meant:
        what = f"no job {which!r}" if which is not None else "no job"
        raise MisuseError(
            "\n".join(
                (
                    f"{what} was launched from here by this user ({socket.gethostname()}); ask "
                    "where it was launched, on its master's host, or on a host that has joined it",
                    *refused,
                )
            )
        )
    return meant


def describe_ambiguity(which: str | None, endpoints: list[JobRecord]) -> str:
    """The text of the error for a `which` that could mean any of these jobs."""
    what = f"{which!r} means several jobs" if which else "several jobs run"
    lines = [f"  {e.job_id}  {e.name}  {e.command}".rstrip() for e in endpoints]
    return "\n".join((f"{what}; which of them?", *lines))


def is_here(host: JobHost) -> bool:
    """Whether this machine is that host."""
    return host.machine == socket.gethostname()


def read_outcome(endpoint: JobRecord) -> EndedJob | None:
    """How a job ended; None while it runs, and when nobody was left to say."""
    return find_stored_outcome(endpoint.log_dir, endpoint.peer, endpoint.job_id)


def find_stored_outcome(log_folder: str, peer: str, job_id: str) -> EndedJob | None:
    """The outcome of the job whose first agent was `peer`, from its log folder or from a home."""
    found = (read_stored_outcome(where, peer) for where in (log_folder, *_folders(job_id)))
    return next(filter(None, found), None)


def store_outcome_in_home(how: Outcome, peer: str, home: str) -> None:
    """For an outcome that the log folder does not take. Raises `OSError`."""
    store_outcome(how, peer, _made(how.job_id, home))


def remember_outcome(endpoint: JobRecord, how: Outcome, at: float | None = None) -> None:
    """Write down here how a job ended, where its first agent could not, or on another machine; `at`: when, if that
    is not now. On a disk that takes nothing it is not remembered."""
    if read_outcome(endpoint) is None:
        where = find_folder(endpoint.job_id)
        with suppress(OSError):
            store_outcome(how, endpoint.peer, where)
            os.utime(os.path.join(where, OUTCOME), (at, at) if at else None)


# Inside


def _folders(job_id: str) -> list[str]:
    return [os.path.join(home, "jobs", job_id) for home in list_homes()]


def _made(job_id: str, home: str) -> str:
    where = os.path.join(home or list_homes()[0], "jobs", job_id)
    os.makedirs(os.path.dirname(where), mode=0o700, exist_ok=True)
    os.makedirs(where, mode=0o700, exist_ok=True)
    os.chmod(where, 0o700)
    return where


def _names() -> set[str]:
    return {
        os.path.dirname(file)
        for place in _folders("")
        for file in glob(f"*/{_FILE}", root_dir=place)
    }


def _refuse_strangers(found: os.stat_result, path: str, kind: Any) -> None:
    if not kind(found.st_mode):
        raise ConfigError(f"{path} is not believed: it is no regular file or folder")
    if found.st_uid != os.getuid():
        raise ConfigError(f"{path} is not believed: it belongs to user {found.st_uid}")
    if found.st_mode & 0o077:
        mode = stat.S_IMODE(found.st_mode)
        raise ConfigError(
            f"{path} is not believed: its mode is {mode:04o}, others may have read or written it"
        )


def _write(path: str, record: Mapping[str, Any]) -> None:
    """All of it or nothing, readable by us alone."""
    new = f"{path}.{os.urandom(4).hex()}"
    with open(new, "w", opener=partial(os.open, mode=0o600)) as file:
        json.dump(record, file)
    os.replace(new, path)
