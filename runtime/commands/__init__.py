"""Implement the commands of `peer-runtime` that act on a job from outside, such as `status`.

Begin with `commands.py`. `runtime/cli.py` parses the command line, and `runtime.launcher.admin`
reaches the job.
"""
