"""The commands of `peer-runtime` other than `launch`: status, logs, stop, list, join, check, ckpt and coordinator.

Exit codes: 0 done, 1 no such job, or it cannot be reached (a line says which), 2 usage, 130 Ctrl-C.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import re
import shutil
import signal
import sys
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from typing import Any

from runtime.base import aio
from runtime.base.version import VERSION
from runtime.check import flags as check_flags
from runtime.errors import MisuseError, RuntimeFault
from runtime.launcher import job_client
from runtime.launcher.flags import FLAGS_BY_NAME
from runtime.processes import spawn
from runtime.status import jobs, logfiles, report, screens
from runtime.status.logprint import LogPrinter
from runtime.status.records import EndedJob, JobRecord, JobStatus, MissingJob
from runtime.status.report import get_own_command

_TOLD_EVERY_S = 2.0
_REASON = "stopped by `python -m runtime stop`"
_KEPT_S = 14 * 86400.0
_KEPT_UNKNOWN_S = 4 * _KEPT_S
"""For a job that cannot be asked: it may still run."""
_SHOWN_ENDED = 20


def main(argv: Sequence[str] | None = None) -> int:
    """Run one command with `argv` (default: the process's) and give the exit code."""
    spawn.fill_standard_streams()
    arguments = _parser().parse_args(sys.argv[1:] if argv is None else argv)
    try:
        work = arguments.run(arguments)
        code: int = work if isinstance(work, int) else asyncio.run(work)
        sys.stdout.flush()
    except KeyboardInterrupt:
        return 130
    except BrokenPipeError:  # as `| head` does: nobody reads on
        os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
        return 1
    except RuntimeFault as error:
        _tell(f"error: {error}")
        return 1
    return code


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog=get_own_command(), description="Start, see and end jobs.")
    parser.add_argument("--version", action="version", version=VERSION)
    commands = parser.add_subparsers(title="commands", required=True, metavar="COMMAND")

    def command(name: str, run: Callable[[argparse.Namespace], object], text: str) -> Any:
        made = commands.add_parser(name, help=text, description=text)
        made.set_defaults(run=run)
        if name != "list":
            made.add_argument("job", nargs="?", metavar="JOB", help="its id or the beginning of it, or "
                              f"its name (default: the {'only' if name == 'stop' else 'newest'} one that runs)")  # fmt: skip
            made.add_argument(
                "--host",
                help="a host of the job to ask by ssh, if this machine knows none that runs",
            )
        made.add_argument("--json", action="store_true", help="as JSON")
        return made

    commands.add_parser("launch", help="start a job (`launch --help` lists the options)")
    status = command("status", _status, "what a job does: its stage, hosts and workers")
    status.add_argument("--watch", action="store_true", help="again each second, until it ends")
    logs = command("logs", _logs, "what the workers of a job printed")
    logs.add_argument("-f", "--follow", action="store_true", help="and print, until it ends")
    logs.add_argument("-n", "--lines", type=_lines, default=10, metavar="LINES",
                      help="the last so many of each rank's streams (10), or all")  # fmt: skip
    logs.add_argument("--role", help="only of this role")
    logs.add_argument("--rank", type=int, help="only of this rank of each role")
    only = logs.add_mutually_exclusive_group()
    for stream in logfiles.STREAMS:
        only.add_argument(f"--{stream}", dest="stream", action="store_const", const=stream,
                          help=f"only {stream}")  # fmt: skip
    stop = command("stop", _stop, "end a job, and see that nothing of it is left")
    stop.add_argument("--force", action="store_true", help="kill it, and agents that hang")
    command("list", _list, "jobs that run, and those that ended lately")
    _add_join(commands)
    _add_check(commands)
    _add_ckpt(commands)
    text = "serve datasets and barriers to workers that are no job, until Ctrl-C"
    coordinator = commands.add_parser("coordinator", help=text, description=text)
    coordinator.set_defaults(run=_coordinator)
    coordinator.add_argument(
        "--address",
        metavar="HOST:PORT",
        help="where to listen (127.0.0.1:50051); 0.0.0.0 for other hosts",
    )
    coordinator.add_argument("--config", metavar="FILE", help="in place of runtime.toml")
    return parser


def _add_join(commands: Any) -> None:
    text = "make this machine a host of a job, until the job ends or Ctrl-C"
    join = commands.add_parser("join", help=text, description=text)
    join.set_defaults(run=_join)
    join.add_argument("join", metavar="JOB", help="its id, or its name")
    way = join.add_mutually_exclusive_group()
    way.add_argument(
        "--host",
        dest="hosts",
        metavar="HOST",
        help="the job's first host, its master's, or one that has joined it, which is asked by "
        "ssh (needless with a shared home directory)",
    )
    way.add_argument(
        "--rdzv-endpoint", metavar="HOST:PORT", help="ask there instead, with RUNTIME_JOB_KEY"
    )
    for name in (
        "--nproc-per-node",
        "--iface",
        "--port-range",
        "--ssh-port",
        "--ssh-config",
        "--ssh-args",
    ):
        flag = FLAGS_BY_NAME[name]
        join.add_argument(
            name, type=flag.convert or str, metavar=flag.metavar, help="as for launch"
        )


def _add_check(commands: Any) -> None:
    text = "test this machine or a cluster: ssh, versions, GPUs, all-reduce, calls, checkpoints"
    check = commands.add_parser("check", help=text, description=text, allow_abbrev=False)
    check.set_defaults(run=_check)
    check_flags.add_flags(check)


def _check(arguments: argparse.Namespace) -> int:
    from runtime.check.command import run

    return run(arguments)


def _add_ckpt(commands: Any) -> None:
    ckpt = commands.add_parser("ckpt", help="list, verify, export and remove checkpoints")
    ckpt.set_defaults(run=_ckpt)
    verbs = ckpt.add_subparsers(dest="verb", required=True, metavar="COMMAND")

    def verb(name: str, text: str) -> Any:
        made = verbs.add_parser(name, help=text, description=text)
        made.add_argument(
            "path",
            metavar="PATH",
            help="a folder, or s3://bucket/prefix; PATH/NAME for a series that has a name",
        )
        made.add_argument("--endpoint-url", metavar="URL", help="of an S3 server")
        return made

    verb("ls", "the steps that there are").add_argument(
        "--json", action="store_true", help="as JSON"
    )
    verb("verify", "read all bytes and check them").add_argument(
        "steps", nargs="*", type=int, metavar="STEP", help="default: all"
    )
    export = verb("export", "write one step with whole tensors, as for from_pretrained")
    export.add_argument(
        "out",
        metavar="OUT",
        help="FOLDER/ for from_pretrained, a *.safetensors file, or any other file for torch.load",
    )
    export.add_argument("--step", type=int, help="default: the newest")
    export.add_argument("--key", help="only this entry of the state, such as model or app.model")
    export.add_argument(
        "--dtype",
        choices=("bfloat16", "float16", "float32"),
        help="convert floating-point tensors; default: as they were saved",
    )
    export.add_argument(
        "--max-shard-size", type=_size, metavar="SIZE", help="of a folder's files; default: 5GB"
    )
    verb("rm", "remove steps").add_argument("steps", nargs="+", type=int, metavar="STEP")


def _ckpt(arguments: argparse.Namespace) -> int:
    from runtime.checkpoint.commands import run

    return run(arguments)


def _size(text: str) -> int:
    """Return the bytes of a size such as 5GB or 500MiB."""
    found = re.fullmatch(r"([1-9][0-9]*) ?(?:([KMG])(I?)B)?", text.upper())
    if found is None:
        raise argparse.ArgumentTypeError(f"{text!r} is no size such as 5GB or 500MiB")
    count, prefix, binary = found.groups()
    base = 1024 if binary else 1000
    factors = {None: 1, "K": base, "M": base**2, "G": base**3}
    return int(count) * factors[prefix]


def _lines(text: str) -> int | None:
    if text != "all" and not text.isdecimal():
        raise argparse.ArgumentTypeError(f"{text!r} is no number of lines, nor all")
    return None if text == "all" else int(text)


# Commands


async def _find(arguments: argparse.Namespace, *, only: bool = False) -> JobRecord:
    """Find the job that the command means. `only`: it must not be a choice among several."""
    if arguments.host is None:
        return await job_client.find_job(arguments.job, only=only)
    if only and arguments.job is None:
        raise MisuseError("with --host, say which job is to stop")
    job = await job_client.find_job_via(arguments.job, arguments.host)
    return await job_client.find_job(arguments.job, only=True) if only else job


async def _status(arguments: argparse.Namespace) -> int:
    job = await _find(arguments)

    def show(status: JobStatus | EndedJob | MissingJob) -> bool:
        if isinstance(status, JobStatus):
            text = screens.format_status(status, _now(), _width(), colour=_colour())
        else:
            text = screens.format_ended(job, status, _now(), _width(), colour=_colour())
            status = screens.build_ended_status(job, status)
        if arguments.json:
            text = json.dumps(screens.to_json_data(status)) + "\n"
        elif arguments.watch and sys.stdout.isatty():
            text = "\x1b[H\x1b[2J" + text
        _print(text, end="")
        return True

    last = await job_client.query_state(job, show if arguments.watch else None)
    show(last)
    return int(isinstance(last, MissingJob))


async def _logs(arguments: argparse.Namespace) -> int:
    job = await _find(arguments)
    streams = (arguments.stream,) if arguments.stream else logfiles.STREAMS
    query = logfiles.LogQuery(arguments.role, arguments.rank, streams, arguments.lines)
    printer = LogPrinter(
        _write, several_hosts=len(job.hosts) > 1, colour=_colour(), as_json=arguments.json
    )
    silent: list[str] = []

    async def show(host: str, item: logfiles.LogPiece | RuntimeFault) -> None:
        if isinstance(item, RuntimeFault):
            _tell(f"no (more) output of {host}: {item}")
            silent.append(host)
        else:
            printer.show(host, item)

    async with aio.background(printer.show_unfinished(), "unfinished lines"):
        await job_client.read_logs(job, query, show, follow=arguments.follow)
    shown = printer.end()
    if not shown and not silent:
        _tell(f"job {job.job_id} has printed nothing of that kind")
    return int(bool(silent) and not shown)


async def _stop(arguments: argparse.Namespace) -> int:
    job = await _find(arguments, only=True)
    force = bool(arguments.force)
    seen = await job_client.query_state(job)
    if isinstance(seen, EndedJob):
        _tell(f"job {job.job_id} has ended before: {seen.outcome.reason or seen.stage}")
        if arguments.json:
            _print(json.dumps({"job_id": job.job_id, "left": {}}))
        return 0
    # A job of another version cannot tell its status, but it can be told to stop.
    is_other_version = seen.stage == "unknown" and job.version != VERSION
    is_silent = seen.stage == "unknown" and not is_other_version
    if isinstance(seen, MissingJob):
        _tell(f"job {job.job_id} is {seen.stage}: {seen.reason}")
        if not (force or is_other_version):
            _tell("`stop --force` kills what is left of it")
            return 1
    _tell(f"killing job {job.job_id}" if force else _describe_stop(job))
    async with aio.background(_tell_who_is_left(job), "who is left"):
        left = await job_client.stop(job, _REASON, force=force, silent=is_silent)
    if arguments.json:
        _print(json.dumps({"job_id": job.job_id, "left": left}))
    for host, words in left.items():
        for word in words:
            _tell(f"{host}: {word}")
    if is_silent and job.is_open and (await job_client.query_state(job)).stage == "unknown":
        _tell(f"job {job.job_id} may still run on hosts that have joined it")
        return 1
    if not arguments.json and not any(left.values()):
        if not force and isinstance(seen := await job_client.query_state(job), EndedJob):
            for line in report.format_checkpoint_lines(seen.outcome):
                _print(line)
        _print(f"job {job.job_id} has ended: nothing of it is left on {', '.join(left)}")
    return int(any(left.values()))


def _describe_stop(job: JobRecord) -> str:
    """Say how long a stop may take, and how much of that the workers have to finish their step."""
    return (
        f"stopping job {job.job_id}, for at most {job_client.compute_stop_timeout(job, force=False):g} s; "
        f"workers are killed after {job.shutdown_timeout_s:g} s (its --shutdown-timeout)"
    )


async def _tell_who_is_left(job: JobRecord) -> None:
    told: list[str] = []

    def tell(status: JobStatus) -> bool:
        names = [w.name for role in status.roles.values() for w in role if w.state == "running"]
        if names and names != told:
            told[:] = names
            _tell(report.describe_waiting(sorted(names)))
        return True

    await asyncio.sleep(_TOLD_EVERY_S)
    await job_client.query_state(job, tell, _TOLD_EVERY_S)


async def _list(arguments: argparse.Namespace) -> int:
    now = _now()
    endpoints, refused = await job_client.read_records(jobs.list_known)
    listed, ended = [], 0
    for job, seen in zip(endpoints, await job_client.query_states(endpoints), strict=True):
        if isinstance(seen, JobStatus):
            listed.append(screens.ListedJob(job, "running"))
        elif _is_old(job, seen, now):
            jobs.forget(job.job_id)
        elif arguments.json or (ended := ended + 1) <= _SHOWN_ENDED:
            listed.append(
                screens.ListedJob(job, seen.stage, seen if isinstance(seen, EndedJob) else None)
            )
    for reason in refused:
        _tell(reason)
    if arguments.json:
        _print(json.dumps([_listed_json(item) for item in listed]))
    elif listed:
        _print(screens.format_job_list(listed, now, _width(), colour=_colour()), end="")
    else:
        _tell("no job was launched from here by this user in the last two weeks")
    if any(item.stage == "unknown" for item in listed):
        _tell("unknown: it cannot be asked; `status JOB` says why")
    return 0


def _is_old(job: JobRecord, seen: EndedJob | MissingJob, now: float) -> bool:
    """Counted from its end, or from its start where the end is not known."""
    since = seen.at if isinstance(seen, EndedJob) else job.started
    return now - since > (_KEPT_UNKNOWN_S if seen.stage == "unknown" else _KEPT_S)


async def _join(arguments: argparse.Namespace) -> int:
    from runtime.launcher.facts import gather_facts
    from runtime.launcher.options import LaunchOptions
    from runtime.launcher.run import Launcher
    from runtime.launcher.terminal import run_in_terminal

    given = {
        key: value for key, value in vars(arguments).items() if value is not None and key != "run"
    }
    options = LaunchOptions(**given, colour=_colour())
    return await run_in_terminal(Launcher(options, gather_facts(options)))


async def _coordinator(arguments: argparse.Namespace) -> int:
    from runtime.base.logs import configure_logging
    from runtime.config import read_config
    from runtime.coordinator import access, service

    settings, stopped = read_config(arguments.config), asyncio.Event()
    configure_logging(settings.log, sys.stderr)
    service.logger.setLevel("INFO")
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopped.set)
    async with service.CoordinatorService(settings, address=arguments.address) as coordinator:
        _print(
            f"the coordinator listens at {coordinator.address}; workers need its key, {access.get_key_path()}"
        )
        await stopped.wait()
    return 0


def _listed_json(item: screens.ListedJob) -> dict[str, Any]:
    job = item.job
    end = {"exit_code": item.end.code, "ended": item.end.at} if item.end else {}
    return {
        "job_id": job.job_id, "name": job.name, "started": job.started, "hosts": job.host_names,
        "stage": item.stage, "log_dir": job.log_dir, "detached": job.detached, "command": job.command, **end,
    }  # fmt: skip


# The terminal


def _print(text: str, end: str = "\n") -> None:
    _write((text + end).encode(errors="backslashreplace"))


def _write(data: bytes) -> None:
    sys.stdout.buffer.write(data)
    sys.stdout.buffer.flush()


def _tell(text: str) -> None:
    """Our own words: to standard error."""
    for line in text.splitlines():
        sys.stderr.write(f"runtime: {line}\n")
    sys.stderr.flush()


def _now() -> float:
    return datetime.now(UTC).timestamp()


def _width() -> int:
    return shutil.get_terminal_size((80, 24)).columns if sys.stdout.isatty() else 160


def _colour() -> bool:
    return sys.stdout.isatty() and "NO_COLOR" not in os.environ
