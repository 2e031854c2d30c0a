"""The command line of `check`."""

import argparse

from runtime.check.flags import add_flags, read_launch_options


def parse(words, env):
    parser = argparse.ArgumentParser()
    add_flags(parser)
    return read_launch_options(parser.parse_args(words), env)


def test_flags_and_variables_mean_what_they_mean_for_launch():
    words = ["-H", "hosts", "-x", "A=1", "-x", "B", "--ssh-args=-i KEY"]
    options = parse(words, {"B": "2", "RUNTIME_IFACE": "ib0,ib1"})

    assert options.hostfile == "hosts"
    assert options.env == {"A": "1", "B": "2"}
    assert options.ssh_args == ("-i", "KEY")
    assert options.iface == ("ib0", "ib1")


def test_variables_that_shape_the_users_jobs_are_ignored():
    env = {"PET_NNODES": "4", "PET_NPROC_PER_NODE": "8", "RUNTIME_DETACH": "1"}
    assert parse([], env) == parse([], {})
