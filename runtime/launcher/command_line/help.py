"""Formats the launcher's help: one screen for `--help`, and every flag for `--help-all`."""

from __future__ import annotations

import textwrap

from runtime.launcher.command_line.flags import FLAGS_BY_SECTION

_MIN_WIDTH = 60
_DESCRIPTION_COLUMN = 30
"""The column at which the description of each flag begins."""

_SHORT_HELP = """\
usage: {command} [options] script.py [its arguments]
Starts the workers of a job, monitors them, and returns their exit code.

Examples:
  {command} --nproc-per-node gpu train.py --lr 3e-4
  {command} --hosts node1:8,node2:8 --max-restarts 3 train.py
  {command} --detach --job job.toml

Common options:
  --nproc-per-node N|gpu   workers on each host; gpu means one for each GPU
  -n N                     the number of workers on all hosts together
  --hosts H1:8,H2:8        hosts to reach by ssh, each with its workers
  -H, --hostfile FILE      read the hosts from a file; not needed under Slurm
  --job FILE               run a job of several roles in place of a script
  --set KEY=VALUE          change a value of the job file, such as config.lr
  --config-file FILE       take the settings from a config of accelerate
  -x NAME[=VALUE]          set a variable for the workers, or pass on a secret
  --max-restarts N         restart all workers up to N times when one fails
  --log-dir DIR            where the log files go
  --detach                 run in the background
  --dry-run                print the plan and start nothing

torchrun's options, such as -m MODULE, work too. --help-all lists all options.
"""
_FULL_USAGE = """\
usage: {command} [options] script.py [its arguments]
       {command} [options] -m pkg.mod [its arguments]
       {command} [options] --entry pkg.mod:function_or_class
       {command} [options] --job job.toml

Starts the workers of a job, monitors them, and returns their exit code.
Options end where the program begins. Each option is also read from
RUNTIME_<OPTION>, then from PET_<OPTION>; - and _ are interchangeable.
"""


def format_short_help(command: str) -> str:
    """Return the text of `--help`, which fits a terminal of 80 by 24."""
    return _SHORT_HELP.format(command=command)


def format_full_help(command: str, width: int = 100) -> str:
    """Return the text of `--help-all` for a terminal of `width` columns."""
    description_width = max(_MIN_WIDTH, width) - _DESCRIPTION_COLUMN
    lines = [_FULL_USAGE.format(command=command).rstrip()]
    for title, flags in FLAGS_BY_SECTION.items():
        lines += ["", f"{title}:"]
        for flag in flags:
            heading = f"  {', '.join(flag.spellings)} {flag.metavar}".rstrip()
            description = textwrap.wrap(flag.help, description_width, break_long_words=False)
            # A short heading leaves room for the description to begin on the same line.
            if len(heading) < _DESCRIPTION_COLUMN:
                heading = heading.ljust(_DESCRIPTION_COLUMN) + description.pop(0)
            lines.append(heading)
            lines += [" " * _DESCRIPTION_COLUMN + line for line in description]
    return "\n".join(lines) + "\n"
