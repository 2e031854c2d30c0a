"""`python -m runtime.launch`: from a command line to an exit code.

The agent is started first of all: its interpreter starts while this one imports and plans. Everything
that can be wrong with a launch is found before the agent hears of it. torch is never imported here.
"""

from __future__ import annotations

import os
import signal
import sys

_early: list[LocalAgent] = []
"""The agent that was started in advance, until the job takes it."""


def _stop_early(number: int, frame: object) -> None:
    while _early:
        _early.pop().discard()
    name = "Ctrl-C" if number == signal.SIGINT else "SIGTERM"
    try:
        os.write(2, f"runtime: stopped by {name} before the job had begun\n".encode())
    finally:
        os._exit(128 + number)


if __name__ == "__main__":
    # Before any other import: nobody wants to see the traceback of one after Ctrl-C.
    signal.signal(signal.SIGINT, _stop_early)

from collections.abc import Callable, Sequence  # noqa: E402
from typing import TYPE_CHECKING, NoReturn  # noqa: E402

if TYPE_CHECKING:
    from runtime.processes.spawn import LocalAgent

USAGE = 2
_NO_AGENT_FOR = frozenset(
    ("-h", "--help", "--dry-run", "--dry_run", "--detach", "--hosts", "--hostfile", "-H")
)
"""Options with which none is started in advance. Where ssh is waited for, there is time for that later."""


def main(argv: Sequence[str] | None = None) -> int:
    """Run the launcher with `argv` (default: the process's) and give the exit code."""
    from runtime.processes import spawn

    argv = sys.argv[1:] if argv is None else argv
    given = {word.partition("=")[0] for word in argv}
    spawn.fill_standard_streams()
    stdin = os.dup(0)

    def agent() -> LocalAgent:
        return _early.pop() if _early else spawn.start_agent(pass_fds=[stdin])

    if not _NO_AGENT_FOR & given and not spawn.explain_unsupported_system():
        _early.append(agent())
    from runtime.errors import RuntimeFault  # after the agent has been started

    try:
        return _launch(argv, agent, stdin)
    except KeyboardInterrupt:  # before the job has begun
        return 130
    except RuntimeFault as error:
        for line in str(error).splitlines():
            sys.stderr.write(f"{_name().removeprefix('python -m ')}: error: {line}\n")
        return getattr(error, "code", USAGE)
    finally:
        while _early:
            _early.pop().discard()
        os.close(stdin)
        sys.stderr.flush()


def _launch(argv: Sequence[str], agent: Callable[[], LocalAgent], stdin: int | None = None) -> int:
    import asyncio
    from contextlib import closing
    from dataclasses import replace

    from runtime.launcher import per_node, slurm
    from runtime.launcher.facts import gather_facts
    from runtime.launcher.options import format_help, parse_options
    from runtime.launcher.run import Launcher, plan_launch
    from runtime.launcher.terminal import run_in_terminal
    from runtime.plan.dry_run import format_as_json, format_as_text

    options = parse_options(argv, os.environ)
    if options.help:
        _print(format_help(command=_name()))
        return 0
    colour = os.isatty(1) and os.isatty(2) and "NO_COLOR" not in os.environ
    facts = gather_facts(options)
    run = Launcher(replace(options, colour=colour, stdin_fd=stdin), facts, agent)
    if slurm.is_follower(options, facts.env):
        second = facts.env.get("SLURM_PROCID") == "1"  # one of many tasks says it
        if (options.node_rank or second) and options.verbosity >= 0:
            sys.stderr.write(
                "runtime: nothing to do here: the first launcher starts the job on all nodes "
                "(--standalone gives each launcher a job of its own)\n"
            )
        return 0
    if slurm.needs_submission(options, facts.env):
        from runtime.launcher.submit import submit

        _print(submit(options, argv, facts))
        return 0
    if options.dry_run:
        plan = plan_launch(options, facts)
        if waiting := per_node.describe_missing_hosts(options, plan, facts.env):
            sys.stderr.write(f"runtime: {waiting}; this plan knows nothing of the others\n")
        _print(format_as_json(plan) + "\n" if options.json else format_as_text(plan))
        return 0
    # Not asyncio.run: it would wait for a thread that sits in a stuck disk.
    with closing(asyncio.new_event_loop()) as loop:
        return loop.run_until_complete(run_in_terminal(run))


def _name() -> str:
    """This command, spelt as the user has."""
    installed = sys.argv[0].endswith("peer-runtime")
    return "peer-runtime launch" if installed else "python -m runtime.launch"


def _print(text: str) -> None:
    encoding = sys.stdout.encoding or "utf-8"
    sys.stdout.write(text.encode(encoding, "backslashreplace").decode(encoding))


def command(argv: Sequence[str]) -> NoReturn:
    """`main` as a whole process."""
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, _stop_early)
    try:
        code = main(argv)
        sys.stdout.flush()
    except BrokenPipeError:  # `--dry-run | head`
        code = 128 + signal.SIGPIPE
    # The console's thread may sit in a terminal that was stopped: nobody waits for it.
    os._exit(code)


if __name__ == "__main__":
    command(sys.argv[1:])
