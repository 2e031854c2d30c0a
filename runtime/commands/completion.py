"""Completes the commands and options of `peer-runtime` in a shell.

A shell's script only passes the line up to the cursor to `completion --suggest`. The answer comes
from the parsers themselves, so the script never goes out of date. Without an answer, the shell
completes file names.
"""

from __future__ import annotations

import argparse
import re
import shlex
from collections.abc import Sequence

from runtime.launcher.command_line.flags import FLAGS_BY_NAME

SCRIPT_BY_SHELL = {
    "bash": """\
_peer_runtime() {
    COMPREPLY=($(peer-runtime completion --suggest <<< "${COMP_LINE:0:COMP_POINT}"))
}
complete -o default -F _peer_runtime peer-runtime
""",
    "zsh": """\
_peer_runtime() {
    local line="${words[1,CURRENT-1]} $PREFIX"
    compadd -- $(peer-runtime completion --suggest <<< "$line") || _files
}
compdef _peer_runtime peer-runtime
""",
    "fish": """\
function __peer_runtime
    commandline --current-process --cut-at-cursor | peer-runtime completion --suggest
end
complete --command peer-runtime --condition 'count (__peer_runtime) > /dev/null' \\
    --no-files --arguments '(__peer_runtime)'
""",
}


def suggest_words(parser: argparse.ArgumentParser, line: str) -> list[str]:
    """Return what the last word of `line` may become. `line` begins with the command's own name."""
    try:
        # Append a letter, so that there is a last word even if the user has typed nothing of it
        # yet.
        words = shlex.split(line.replace("\\\n", "") + "x")
    except ValueError:  # The cursor is within quotes.
        return []
    earlier_words = words[1:-1]
    beginning = words[-1].removesuffix("x")
    wants_option = beginning.startswith("-")
    if earlier_words[:1] == ["launch"]:
        candidates = _list_launch_candidates(earlier_words[1:], wants_option)
        if wants_option and "_" in beginning:  # torchrun and accelerate spell flags like this.
            candidates = ["--" + flag.removeprefix("--").replace("-", "_") for flag in candidates]
    else:
        candidates = _list_candidates(parser, earlier_words, wants_option)
    return sorted(word for word in candidates if word.startswith(beginning))


def _list_candidates(
    parser: argparse.ArgumentParser, earlier_words: Sequence[str], wants_option: bool
) -> list[str]:
    """Return the commands, options or values that `parser` accepts after `earlier_words`."""
    actions = parser._actions  # argparse has no public way to list them.
    options = {name: action for action in actions for name in action.option_strings}
    positionals = [action for action in actions if not action.option_strings]
    choices = positionals[0].choices if positionals else None

    if isinstance(choices, dict) and earlier_words:  # The choices are subcommands.
        subparser = choices.get(earlier_words[0])
        if subparser is None:
            return []
        return _list_candidates(subparser, earlier_words[1:], wants_option)

    previous_option = options.get(earlier_words[-1]) if earlier_words else None
    if previous_option is not None and previous_option.nargs != 0:
        return list(previous_option.choices or ())
    if wants_option:
        return [name for name, action in options.items() if action.help != argparse.SUPPRESS]
    return list(choices or ())


def _list_launch_candidates(earlier_words: Sequence[str], wants_option: bool) -> list[str]:
    """Return the flags or values that `launch` accepts after `earlier_words`."""
    flag_without_value = None
    for word in earlier_words:
        if flag_without_value is not None:
            flag_without_value = None
            continue
        if word == "--" or not word.startswith("-"):
            return []  # The user's program has begun.
        flag = FLAGS_BY_NAME.get(word.replace("_", "-"))
        if flag is not None and flag.convert is not None:
            flag_without_value = flag

    if flag_without_value is not None:
        # Offer the lower-case words of a placeholder such as "N|gpu|cpu|auto", which are literal
        # values.
        alternatives = flag_without_value.metavar.split("|")
        return [word for word in alternatives if re.fullmatch("[a-z]+", word)]
    return list(FLAGS_BY_NAME) if wants_option else []
