"""Knows the options of other launchers that are no flags of ours, and the rules of their lines.

The rules work on the values that `options.py` has parsed, by the fields of `LaunchOptions`. The
options of `accelerate launch` are only collected, for `accelerate_config.py`. The tests compare
these tables with the parsers of torchrun and accelerate.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from typing import Any

from runtime.job import LOCAL_RANK_MACRO
from runtime.job.validation import is_role_name
from runtime.launcher.command_line.flag_values import parse_torchrun_log_prefix
from runtime.launcher.command_line.flags import Flag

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
_TORCHRUN_SHORT_NAMES = ("-h", "-m", "-r", "-t")

REASON_BY_IGNORED_FLAG = {
    "--duplicate-stderr-filters": "search the log files instead",
    "--duplicate-stdout-filters": "search the log files instead",
    "--event-log-handler": "`peer-runtime why` shows the job's events",
    "--exit-barrier-timeout": "each node stays until the job has ended",
    "--logs-specs": "--log-dir says where the log files go",
    "--signals-to-handle": "SIGTERM, SIGINT, SIGHUP, SIGQUIT and SIGUSR1 always stop the job",
}
"""torchrun's options that are accepted with a warning, since no result depends on them."""


def is_torchrun_option(name: str) -> bool:
    """Return whether some version of torchrun has an option of this whole name."""
    if name in _TORCHRUN_SHORT_NAMES:
        return True
    return any(name in names.split() for names in _TORCHRUN_NAMES_BY_VERSION.values())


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


def apply_rules_of_torchrun(
    values: dict[str, Any], program: list[str], spellings: Collection[str], env: Mapping[str, str]
) -> None:
    """Give a line torchrun's meaning, and settle the combinations that our checks would refuse."""
    has_own_program = values.keys() & {"job_file", "as_ray", "as_deepspeed", "no_python"}
    # Take a command line as written for torchrun only if it gives the job's size in torchrun's way.
    # An option such as --log-dir is torchrun's too, but proves nothing by itself.
    has_torchrun_layout = values.keys() & {"nproc_per_node", "nnodes", "standalone"}
    is_for_torchrun = any(map(is_torchrun_option, spellings)) and has_torchrun_layout
    if values.get("as_torchrun") or (is_for_torchrun and not has_own_program):
        # Drop a `--` that follows the script and precedes an option. In a torchrun command it only
        # hides the script's options from torchrun's parser. Before any other word it is meant for
        # the program, as in `wrapper.py -- COMMAND`, so only --as-torchrun drops it there.
        next_word = program[2] if len(program) > 2 else "--"
        hides_options = next_word.startswith("--") or re.fullmatch("-[A-Za-z]+", next_word)
        if program[1:2] == ["--"] and (hides_options or values.get("as_torchrun")):
            del program[1]
        if env.get("PYTHON_EXEC") and not (values.get("no_python") or values.get("run_path")):
            values.setdefault("python", env["PYTHON_EXEC"])

    template = env.get("TORCHELASTIC_LOG_LINE_PREFIX_TEMPLATE", "")
    if template.strip() and values.get("tag_output", True):
        values.setdefault("log_prefix", parse_torchrun_log_prefix(template))

    if values.get("run_path"):
        values.pop("module", None)
        values.pop("no_python", None)

    fewest_nodes, most_nodes = values.get("nnodes", (1, 1))
    if values.get("standalone") and fewest_nodes == 1 and most_nodes > 1:
        # With --standalone no other node can find this one, so the job has exactly one node.
        most_nodes = 1
        values["nnodes"] = (1, 1)
    is_static = values.get("rdzv_backend", "static") == "static" and not values.get("standalone")
    if not is_static and values.get("node_rank", 0) >= most_nodes:
        del values["node_rank"]

    # Use a --role that is no valid role name only as a label. torchrun scripts label each node's
    # output with `--role $(hostname -s):`, but the nodes must still share one role.
    if "role" in values and not is_role_name(values["role"]) and "job_file" not in values:
        values["role_label"] = values.pop("role")


def imitate_torchrun(values: dict[str, Any], env: Mapping[str, str], problems: list[str]) -> None:
    """Give a line torchrun's meaning where it has another one for this launcher."""
    backend = values.get("rdzv_backend", "")
    if backend.startswith("etcd") and not values.get("standalone"):
        problems.append(f"--rdzv-backend {backend}: rendezvous through etcd is not supported")
    _, most_nodes = values.get("nnodes", (1, 1))
    meets_in_slurm_step = most_nodes > 1 and "SLURM_STEP_NODELIST" in env
    if meets_in_slurm_step and "total" not in values:
        values.setdefault("nproc_per_node", 1)


# DeepSpeed


def apply_rules_of_deepspeed(values: dict[str, Any], program: list[str]) -> None:
    """Pass `--local_rank` with `--as-deepspeed`.

    No other flag implies it. They all are ours too, and our scripts may reject that argument.
    """
    if values.get("as_deepspeed") and program and values.get("expects_local_rank", True):
        program.insert(1, f"--local_rank={LOCAL_RANK_MACRO}")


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


def _is_accelerate_option(name: str) -> bool:
    return name in ACCELERATE_SWITCHES or name.startswith(_ACCELERATE_PREFIXES)


def names_num_processes(values: Mapping[str, Any]) -> bool:
    return any(word.startswith("--num_processes=") for word in values.get("accelerate_args", ()))


def find_conflicts_with_accelerate(values: Mapping[str, Any]) -> list[str]:
    problems = []
    uses_accelerate = "accelerate_config" in values or "accelerate_args" in values
    if uses_accelerate and ("job_file" in values or values.get("as_ray")):
        problems.append(
            "accelerate's config and options describe the ranks of one program, and do not go with "
            "--job or --as-ray; give its settings to Accelerator(...) or TrainingArguments(...)"
        )
    if uses_accelerate and values.get("as_deepspeed"):
        problems.append("--as-deepspeed: leave it out of a line for accelerate")
    if names_num_processes(values) and ("total" in values or "nproc_per_node" in values):
        problems.append("--num_processes, and -n or --nproc-per-node: one of them, not both")
    # --config is easily confused with accelerate's --config_file, so a YAML file here was probably
    # meant for accelerate.
    if values.get("config_file", "").endswith((".yaml", ".yml")):
        problems.append("--config: takes a runtime.toml; give accelerate's config as --config_file")
    return problems


# All other launchers

_ADVICE_BY_NAMES = {
    "--nprocs --ntasks": "write -n N, the workers of all hosts",
    "-N": "write --nnodes N",
    "--npernode -npernode --map-by --gpus --gpus-per-node": "write --nproc-per-node N",
    "--machinefile -machinefile -hostfile --mpirun-hostfile": "write --hostfile",
    "--allow-run-as-root --oversubscribe --no-ssh-check": "leave it out: it is not needed",
    "--save-pid": "leave it out: `peer-runtime stop` finds the job",
    "--bind-to --bind-cores-to-rank --bind-core-list": "write --numa-binding MODE",
    "--num-accelerators": "write --num_gpus N",
    "--no-ssh": "leave out the host file too, and give --num_nodes, --node_rank and --master_addr",
    "--force-multi": "write --launcher ssh",
    "--launcher-args": "write --ssh-args or --slurm-args",
    "--venv-script": "write --python PATH",
    "--enable-each-rank-log": "write --log-dir DIR",
    "--log-level": "write -v or -q",
    "--elastic-training --min-elastic-nodes --max-elastic-nodes": (
        "write --nnodes MIN:MAX and --max-restarts N"
    ),
    "--autotuning": "tune with deepspeed itself, and launch the config that it writes",
    "--print-completion": "it starts no job, so give it to torch's own torchrun",
}

ADVICE_BY_FOREIGN_FLAG = {
    name: advice for names, advice in _ADVICE_BY_NAMES.items() for name in names.split()
}
"""The words to write in place of another launcher's flag that we do not have."""


def make_foreign_flag(name: str) -> Flag | None:
    """Return a flag that collects an option of accelerate, or an ignored one of torchrun."""
    if name in REASON_BY_IGNORED_FLAG:
        return Flag(name, "", "VALUE", lambda _: name, dest="ignored_flags", many=True)
    if not _is_accelerate_option(name):
        return None
    spelling = "--" + name.removeprefix("--").replace("-", "_")
    if name in ACCELERATE_SWITCHES:
        return Flag(name, "", dest="accelerate_args", switch_value=spelling, many=True)
    return Flag(
        name, "", "VALUE", lambda text: f"{spelling}={text}", dest="accelerate_args", many=True
    )
