"""Answer the command `ray`, which a shell script in the job may still have in it.

That command exists where Ray is installed. It imports our package in place of Ray's, and calls
`main`.
"""

from __future__ import annotations

import shlex
import sys

from runtime.as_ray.refusals import describe_refusal

_NO_CLUSTER_ADVICE = "leave it out, since the job brings up its hosts and ends with its program"
_ADVICE_BY_COMMAND = {
    "start": _NO_CLUSTER_ADVICE,
    "stop": _NO_CLUSTER_ADVICE,
    "job": (
        "run the command after `--` directly, export the env_vars of its runtime_env before it, "
        "and start the script with `peer-runtime launch --as-ray --no-python bash SCRIPT`"
    ),
}
_OTHER_ADVICE = "see what the job does with `peer-runtime status`, `why`, `stack` and `logs`"


def main() -> int:
    """Say what replaces the command in `sys.argv`, and return the exit code of a wrong usage."""
    words = sys.argv[1:2]
    advice = _ADVICE_BY_COMMAND.get("".join(words), _OTHER_ADVICE)
    command = shlex.join(["ray", *words])
    sys.stderr.write(describe_refusal(f"the command `{command}`", advice) + "\n")
    return 2
