"""Knows the options of torchrun and of `accelerate launch` that are no flags of ours.

The tests compare these tables with the parsers of both.
"""

from __future__ import annotations

# torchrun

_TORCHRUN_NAMES_BY_VERSION = {
    "2.5": (
        "--help --nnodes --nproc-per-node --rdzv-backend --rdzv-endpoint --rdzv-id --rdzv-conf "
        "--standalone --max-restarts --monitor-interval --start-method --role --module "
        "--no-python --run-path --log-dir --redirects --tee --local-ranks-filter --node-rank "
        "--master-addr --master-port --local-addr --logs-specs"
    ),
    "2.13": (
        "--event-log-handler --duplicate-stdout-filters --duplicate-stderr-filters "
        "--numa-binding --signals-to-handle --shutdown-timeout --virtual-local-rank"
    ),
    "2.16": "--log-line-prefix-template --exit-barrier-timeout --print-completion",
}
"""torchrun's long options, by a version of torch that has them, oldest first."""

REASON_BY_IGNORED_FLAG = {
    "--duplicate-stderr-filters": "search the log files instead",
    "--duplicate-stdout-filters": "search the log files instead",
    "--event-log-handler": "`peer-runtime why` shows the job's events",
    "--exit-barrier-timeout": "each node stays until the job has ended",
    "--logs-specs": "--log-dir says where the log files go",
    "--numa-binding": "workers are not bound to cores",
    "--signals-to-handle": "SIGTERM, SIGINT, SIGHUP, SIGQUIT and SIGUSR1 always stop the job",
}
"""torchrun's options that are accepted with a warning, since no result depends on them."""


def complete_torchrun_name(name: str) -> list[str]:
    """Return torchrun's options that begin with `name`. One means that it is an abbreviation.

    Our other flags play no part, and neither do options that a later torch has added. So a new
    option never breaks an abbreviation.
    """
    for names in _TORCHRUN_NAMES_BY_VERSION.values():
        completions = [full_name for full_name in names.split() if full_name.startswith(name)]
        if completions:
            return completions
    return []


# accelerate

ACCELERATE_SWITCHES = frozenset(
    {
        "--cpu",
        "--debug",
        "--downcast-bf16",
        "--dynamo-use-dynamic",
        "--dynamo-use-fullgraph",
        "--dynamo-use-regional-compilation",
        "--enable-cpu-affinity",
        "--fp8-use-autocast-during-eval",
        "--multi-gpu",
        "--same-network",
        "--use-deepspeed",
        "--use-fsdp",
        "--use-megatron-lm",
        "--use-parallelism-config",
    }
)
"""accelerate's options that take no value."""

_ACCELERATE_PREFIXES = (
    "--deepspeed-",
    "--dynamo-",
    "--fp8-",
    "--fsdp-",
    "--gpu-ids",
    "--gradient-",
    "--machine-rank",
    "--main-process-",
    "--main-training-function",
    "--megatron-lm-",
    "--mixed-precision",
    "--num-cpu-threads-per-process",
    "--num-machines",
    "--num-processes",
    "--offload-",
    "--parallelism-config-",
    "--zero-stage",
    "--zero3-",
)
"""accelerate's options that take a value begin like this. Its own parser judges the rest."""

ACCELERATE_NAMES = sorted(
    name for name in (*ACCELERATE_SWITCHES, *_ACCELERATE_PREFIXES) if not name.endswith("-")
)
"""The options of accelerate whose whole name we know, to suggest after a typo."""


def is_accelerate_option(name: str) -> bool:
    return name in ACCELERATE_SWITCHES or name.startswith(_ACCELERATE_PREFIXES)
