"""Check that a healthy job has printed no warning of this package."""

import re

# A launched process has the first format, and a program with `logging.basicConfig()` the second.
WARNING = re.compile(r"(?:warning|error) runtime[\w.]*: .*|(?:WARNING|ERROR):runtime.*")
# The stand-in GPU comes with the CPU build of torch, which has no NCCL.
CAUSED_BY_THE_MACHINE = re.compile(r"torch 2\.13\.0(\+cpu)? has no function that dumps it for nccl")


def assert_quiet(output):
    warnings = [text for text in WARNING.findall(output) if not CAUSED_BY_THE_MACHINE.search(text)]
    assert not warnings, output


def drop_times(output):
    """Remove "where the time went", which a job with rollouts prints if it has taken a minute."""
    return re.sub(r"runtime: where the time went\n(  .*\n)+", "", output)
