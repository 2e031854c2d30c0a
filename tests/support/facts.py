"""Make the facts of a launch without looking at this machine."""

from dataclasses import replace

from runtime.launcher.launch_kind import decide_launch_kind


def add_launch_kind(facts, options):
    return replace(facts, launch_kind=decide_launch_kind(options, facts.env))
