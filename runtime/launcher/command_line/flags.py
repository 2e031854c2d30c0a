"""Declares the launcher's flags: how each is spelled, what its value may be, and what it does.

The names are torchrun's first, then DeepSpeed's and mpirun's, then our own. `options.py` derives
the parser, the environment variables, the suggestions for typos and the help from this one table.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple, get_args

from runtime.base.checks import parse_memory_limit, parse_seconds, parse_size
from runtime.launcher.command_line.flag_values import (
    MAX_PORT,
    PREFIX_FIELDS,
    make_choice_parser,
    make_int_parser,
    parse_count,
    parse_endpoint,
    parse_env_assignment,
    parse_interfaces,
    parse_job_id,
    parse_local_ranks,
    parse_log_prefix,
    parse_module_names,
    parse_nnodes,
    parse_nproc,
    parse_path,
    parse_port_range,
    parse_positive_int,
    parse_rdzv_conf,
    parse_shell_words,
    parse_start_method,
    parse_text,
    parse_torchrun_log_prefix,
)
from runtime.launcher.command_line.overrides import Override
from runtime.plan.worker_spec import HangAction, WorkerOptions

_MASK_BIT_BY_STREAM = {"stdout": 1, "stderr": 2}


class StreamSelection(NamedTuple):
    """The value of `--redirects` or `--tee`: a bit mask of output streams for each local rank.

    As in torchrun, 0 is no stream, 1 is stdout, 2 is stderr and 3 is both.
    """

    default: int = 0
    by_local_rank: Mapping[int, int] = {}

    @classmethod
    def parse(cls, text: str) -> StreamSelection:
        """Parse one mask for all workers, or `LOCAL_RANK:MASK` pairs. Raise `ValueError`."""
        masks = ("0", "1", "2", "3")
        if text in masks:
            return cls(int(text))
        by_local_rank: dict[int, int] = {}
        for pair in text.split(","):
            rank, _, mask = pair.partition(":")
            if not rank.isdecimal() or mask not in masks:
                raise ValueError(
                    "must be 0 (none), 1 (stdout), 2 (stderr) or 3 (both), or LOCAL_RANK:STREAMS,…"
                )
            by_local_rank[int(rank)] = int(mask)
        return cls(0, by_local_rank)

    def get_mask(self, local_rank: int) -> int:
        """Return the bit mask of the streams that are selected for one worker."""
        return self.by_local_rank.get(local_rank, self.default)


def select_console_streams(
    local_rank: int,
    redirects: StreamSelection | None,
    tee: StreamSelection | None,
    shown_ranks: frozenset[int] | None,
) -> frozenset[str]:
    """Return the names of the streams that a worker shows on the console, by torchrun's rules.

    A redirected stream goes only to its file, unless `tee` selects it too. If `shown_ranks` is
    given, other local ranks show nothing.
    """
    if shown_ranks is not None and local_rank not in shown_ranks:
        return frozenset()
    hidden_mask = 0
    if redirects is not None:
        hidden_mask = redirects.get_mask(local_rank)
    if tee is not None:
        hidden_mask &= ~tee.get_mask(local_rank)
    return frozenset(name for name, bit in _MASK_BIT_BY_STREAM.items() if not hidden_mask & bit)


class Flag(NamedTuple):
    """One flag of the command line."""

    names: str
    """All spellings of the flag, separated by spaces."""
    help: str
    metavar: str = ""
    convert: Callable[[str], Any] | None = None
    """The parser of the flag's value. A flag without one is a switch, which takes no value."""
    dest: str = ""
    """The field of `LaunchOptions` to set, if it is not named after the flag."""
    switch_value: Any = True
    """The value that a switch gives to its field."""
    many: bool = False
    """Repeating the flag adds to its value. For other flags, the last use wins."""

    @property
    def spellings(self) -> list[str]:
        """Return all spellings of the flag."""
        return self.names.split()

    @property
    def long_spellings(self) -> list[str]:
        """Return the spellings that begin with two dashes."""
        return [name for name in self.spellings if name.startswith("--")]

    @property
    def field(self) -> str:
        """Return the name of the option that the flag sets."""
        return self.dest or self.long_spellings[0].removeprefix("--").replace("-", "_")


FLAGS_BY_SECTION: dict[str, tuple[Flag, ...]] = {
    "What runs": (
        Flag("-m --module", "the program is a module, as with python -m"),
        Flag("--entry", "run a function or a class", "PKG.MOD:OBJ", parse_text, dest="entry_text"),
        Flag("--job", "run a job file with several roles", "FILE", parse_path, dest="job_file"),
        Flag(
            "--set",
            "change a value of the job file, such as config.lr=1e-5; +KEY adds a key; repeatable",
            "KEY=VALUE",
            Override.parse,
            dest="overrides",
            many=True,
        ),
        Flag("--no-python", "the program is an executable, not a Python script"),
        Flag("--run-path", "as in torchrun: the program is a script, despite -m or --no-python"),
        Flag("--as-torchrun", "parse the options as torchrun does, and start only this node"),
        Flag(
            "--as-deepspeed",
            "use all GPUs, pass --local_rank and set variables, as the deepspeed launcher does",
        ),
        Flag("--as-ray", "run a program for Ray once, with the runtime in place of Ray"),
        Flag(
            "--python", "the workers' Python (default: the launcher's Python)", "PATH", parse_path
        ),
        Flag(
            "--workdir",
            "the workers' working directory (default: the current directory)",
            "DIR",
            parse_path,
        ),
    ),
    "How many": (
        Flag(
            "--nproc-per-node --num-gpus",
            "workers on each host (default: the count in --hosts or the host file, or else 1)",
            "N|gpu|cpu|auto",
            parse_nproc,
        ),
        Flag(
            "--nnodes --num-nodes",
            "number of hosts, or a range for elastic training",
            "N|MIN:MAX",
            parse_nnodes,
        ),
        Flag(
            "-n -np --np",
            "total number of workers, instead of --nproc-per-node",
            "N",
            parse_positive_int,
            dest="total",
        ),
        Flag("--role", "name of the role (default: `default`)", "NAME", parse_text),
        Flag("--standalone", "one host, with a rendezvous of its own"),
        Flag("--node-rank", "this node's rank, if nodes are started separately", "N", parse_count),
    ),
    "Where": (
        Flag(
            "--hosts",
            "hosts, each with its number of workers; gpu[01-04]:8 names four hosts",
            "H1:8,H2:8",
            parse_text,
        ),
        Flag(
            "-H --hostfile",
            "a file with one host a line: host slots=8, or host:8",
            "FILE",
            parse_path,
        ),
        Flag(
            "-i --include",
            "use only the listed hosts, or their listed slots",
            "H1@H2:0,2",
            parse_text,
        ),
        Flag("-e --exclude", "leave out the listed hosts or slots", "H1@H2:0,2", parse_text),
        Flag(
            "--launcher",
            "local: only this machine; ssh: each host by ssh; "
            "slurm: by srun, or by sbatch outside an allocation",
            "local|ssh|slurm",
            make_choice_parser("local", "ssh", "slurm"),
        ),
        Flag(
            "--iface --local-addr",
            "interfaces, networks or addresses to use between hosts (default: detected)",
            "NAME|CIDR|ADDR,…",
            parse_interfaces,
            dest="iface",
        ),
        Flag(
            "--witness",
            "an extra host without workers that votes in the election of the master, so that a "
            "job survives the loss of its first host, or of many hosts at once",
            "HOST",
            parse_text,
        ),
        Flag("--spares", "keep the last N hosts free, to replace lost hosts", "N", parse_count),
        Flag(
            "--join-timeout",
            "let hosts join the running job, and wait this long for a missing host (default: 600 "
            "if nodes are started separately)",
            "SECONDS",
            parse_seconds,
        ),
        Flag(
            "--connect-timeout",
            "how long each host has to answer at the start (default: 30)",
            "SECONDS",
            parse_seconds,
        ),
        Flag("--sync", "copy this directory's changed files to the hosts first", "DIR", parse_path),
        Flag("--ssh-port", "port of ssh on the hosts", "PORT", make_int_parser(1, MAX_PORT)),
        Flag("--ssh-config", "ssh's configuration file, instead of the user's", "FILE", parse_path),
        Flag(
            "--ssh-args",
            "more options of ssh: --ssh-args='-i KEY -J GATE'",
            "WORDS",
            parse_shell_words,
        ),
        Flag(
            "--slurm-args",
            "more options of sbatch: --slurm-args='-p gpu -t 4:00:00'",
            "WORDS",
            parse_shell_words,
        ),
    ),
    "Rendezvous": (
        Flag(
            "--rdzv-id --job-id",
            "id of the job (default: a new id)",
            "ID",
            parse_job_id,
            dest="job_id",
        ),
        Flag("--master-addr", "address that rank 0 of a role listens on", "ADDR", parse_text),
        Flag(
            "--master-port",
            "port of rank 0 (default: a free port)",
            "PORT",
            make_int_parser(0, MAX_PORT),
        ),
        Flag(
            "--port-range",
            "the range from which free ports are chosen",
            "LOW:HIGH",
            parse_port_range,
        ),
        Flag(
            "--rdzv-backend",
            "as in torchrun; with c10d, --node-rank is ignored",
            "NAME",
            make_choice_parser("c10d", "static", "etcd", "etcd-v2"),
        ),
        Flag(
            "--rdzv-endpoint",
            "where separately started nodes meet (default port: 29400)",
            "HOST:PORT",
            parse_endpoint,
        ),
        Flag(
            "--rdzv-conf",
            "as in torchrun: join_timeout, last_call_timeout, is_host",
            "K=V,…",
            parse_rdzv_conf,
        ),
    ),
    "Environment of the workers": (
        Flag(
            "-x --env",
            "set a variable, or forward it from this shell; repeatable",
            "NAME[=VALUE]",
            parse_env_assignment,
            many=True,
        ),
        Flag(
            "--env-file",
            "variables from a file of NAME=VALUE lines; repeatable",
            "FILE",
            parse_path,
            dest="env_files",
            many=True,
        ),
        Flag(
            "--config-file",
            "a YAML config of accelerate (not runtime.toml); accelerate's options work too",
            "FILE",
            parse_path,
            dest="accelerate_config",
        ),
        Flag("--virtual-local-rank", "each worker sees only its own GPU, and has LOCAL_RANK=0"),
        Flag(
            "--numa-binding",
            "bind each worker to the cores near its GPU: node, socket, exclusive or core-complex",
            "MODE",
            make_choice_parser("node", "socket", "exclusive", "core-complex"),
        ),
        Flag(
            "--no-local-rank --use-env",
            "with --as-deepspeed, pass no --local_rank to the script",
            dest="expects_local_rank",
            switch_value=False,
        ),
        Flag("--init-process-group", "set up torch.distributed before a script runs"),
        Flag(
            "--preload",
            "modules imported once, before workers are forked; `none` preloads nothing; repeatable",
            "MODULE,…",
            parse_module_names,
            many=True,
        ),
        Flag(
            "--start-method",
            "how workers start (default: fork)",
            "fork|spawn",
            parse_start_method,
        ),
        Flag(
            "--memory-limit",
            "kill a worker that uses more host memory than SIZE, such as 8GB",
            "SIZE",
            parse_memory_limit,
        ),
    ),
    "Between processes": (
        Flag(
            "--transport",
            "RPC within a host: by unix sockets and shared memory, or by ZeroMQ (default: auto)",
            "auto|zmq",
            make_choice_parser("auto", "zmq"),
        ),
        Flag(
            "--arena",
            "shared memory for large arguments and results; 0 uses no shared memory "
            "(default: a quarter of the host's memory)",
            "8GiB|512MiB|…",
            parse_size,
        ),
    ),
    "Output": (
        Flag("--log-dir", "where the log files go", "DIR", parse_path),
        Flag(
            "-r --redirects",
            "streams that go only to files: 1 is stdout, 2 stderr, 3 both",
            "0-3|RANK:N,…",
            StreamSelection.parse,
        ),
        Flag(
            "-t --tee",
            "streams that go to files and the console",
            "0-3|RANK:N,…",
            StreamSelection.parse,
        ),
        Flag(
            "--local-ranks-filter",
            "print only the listed local ranks' output",
            "0,1",
            parse_local_ranks,
        ),
        Flag("--tag-output", "print role and rank before each line (default)"),
        Flag(
            "--no-tag-output", "print lines without a prefix", dest="tag_output", switch_value=False
        ),
        Flag(
            "--timestamp --timestamp-output",
            "show the time in each line's prefix",
            dest="timestamp",
        ),
        Flag(
            "--log-prefix",
            f"each line's prefix, made of {PREFIX_FIELDS}",
            "TEMPLATE",
            parse_log_prefix,
        ),
        Flag(
            "--log-line-prefix-template",
            "like --log-prefix, with torchrun's ${role_name} and ${hostname}",
            "TEMPLATE",
            parse_torchrun_log_prefix,
            dest="log_prefix",
        ),
        Flag(
            "-v --verbose",
            "print more of what the launcher does",
            dest="verbosity",
            switch_value=1,
            many=True,
        ),
        Flag(
            "-q --quiet",
            "print fewer launcher messages",
            dest="verbosity",
            switch_value=-1,
            many=True,
        ),
    ),
    "Failures and the end": (
        Flag(
            "--max-restarts",
            "how often all workers are restarted when one fails (default: 0); with --job, the "
            "limit of each role that has no restart",
            "N",
            parse_count,
        ),
        Flag(
            "--monitor-interval",
            "accepted as in torchrun, and ignored: exits are seen at once",
            "SECONDS",
            parse_seconds,
        ),
        Flag(
            "--shutdown-timeout",
            "time for workers to save and exit at any stop, before they are killed "
            f"(default: {WorkerOptions.shutdown_timeout:g}, or --drain-timeout if that is longer)",
            "SECONDS",
            parse_seconds,
        ),
        Flag(
            "--timeout", "end the job after this time, with exit code 124", "SECONDS", parse_seconds
        ),
        Flag(
            "--hang-timeout",
            "report a hang after this time without progress; 0 reports no hangs "
            "(default: adapts to the step time, at least 60)",
            "SECONDS",
            parse_seconds,
        ),
        Flag(
            "--on-hang",
            "print a hang report (report, the default); with --hang-timeout, also restart the "
            "hung worker, or end the job with exit code 124",
            "|".join(get_args(HangAction)),
            make_choice_parser(*get_args(HangAction)),
        ),
        Flag(
            "--drain-timeout",
            "how long an exiting program waits for calls and puts that make no progress; a "
            "checkpoint write without progress gets twice this time, and a killed worker gets "
            f"this time to die (default: {WorkerOptions.drain_timeout:g})",
            "SECONDS",
            parse_seconds,
        ),
    ),
    "The launcher itself": (
        Flag(
            "--name",
            "the job's name in other commands (default: the program's name)",
            "NAME",
            parse_text,
        ),
        Flag(
            "--stdin",
            "the worker that reads the launcher's input (default: rank 0)",
            "ROLE-RANK|none",
            parse_text,
        ),
        Flag(
            "--config",
            "the runtime's own settings (default: ./runtime.toml, if it exists)",
            "FILE",
            parse_path,
            dest="config_file",
        ),
        Flag("--detach", "start the job, and leave it running in the background"),
        Flag("--dashboard", "serve a web page about the running job on this machine"),
        Flag("--dry-run", "print the plan and start nothing"),
        Flag("--json", "with --dry-run, print the plan as JSON"),
        Flag("-h --help", "show examples and the common options", switch_value="short"),
        Flag("--help-all", "show all options", dest="help", switch_value="full"),
    ),
}
FLAGS = tuple(itertools.chain.from_iterable(FLAGS_BY_SECTION.values()))


def _index_flags_by_spelling() -> dict[str, Flag]:
    flags_by_name: dict[str, Flag] = {}
    for flag in FLAGS:
        flags_by_name |= dict.fromkeys(flag.spellings, flag)
    return flags_by_name


FLAGS_BY_NAME = _index_flags_by_spelling()
"""Each flag under every one of its spellings."""
