"""Decides what becomes of each of the user's exported variables on the job's other hosts.

A variable travels, unless it describes this machine or this login, or looks like a secret. A host
that sets it too keeps its own value, except for the settings of Python, torch and their like.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import replace
from enum import Enum, auto
from fnmatch import fnmatchcase

from runtime.plan.devices import MASK_VARIABLE
from runtime.plan.plan import Plan


class VariableKind(Enum):
    """Says whether an exported variable reaches another host, and whose value wins there."""

    OVERRIDE = auto()
    """It replaces the host's own value."""
    DEFAULT = auto()
    """It is set unless the host has its own value."""
    LOCAL = auto()
    """It stays behind, because it would be wrong there."""
    SECRET = auto()
    """It stays behind, and the user is told so."""


_OVERRIDING_NAMES = (
    "PATH LD_LIBRARY_PATH LIBRARY_PATH VIRTUAL_ENV CONDA_PREFIX",
    # Programs size their pools by these, and our srun command removes them.
    "SLURM_CPUS_PER_TASK SLURM_MEM_PER_* SLURM_THREADS_PER_CORE",
    "TERM COLORTERM NO_COLOR",
    "PYTHON* CUDA* TORCH* PYTORCH* NCCL* UCX* GLOO* OMP_* MKL_* RUNTIME_*",
    # These include secrets on purpose: every rank needs the tokens to download models and to report
    # metrics.
    "HF_* HUGGINGFACE* TOKENIZERS_* WANDB* MLFLOW*",
)
_LOCAL_NAMES = (
    # The login and its desktop.
    "HOME USER LOGNAME MAIL LANG LANGUAGE LC_* XDG_* SSH_* SUDO_* GPG_* KRB5CCNAME",
    "DISPLAY WAYLAND_DISPLAY XAUTHORITY DBUS_* VSCODE_* GIT_ASKPASS",
    # The shell and its terminal.
    "SHELL SHLVL PWD OLDPWD ENV BASH_* PS[1-4] _* LS_COLORS LINES COLUMNS",
    "TERM_* TERMINFO* TERMCAP TMUX* STY",
    # The state of conda and `module` in this shell. The search paths that they have set are still
    # passed on.
    "CONDA_* LMOD_* MODULEPATH* MODULESHOME MODULES_* LOADEDMODULES",
    # The machine, its scratch folder and its devices.
    "HOST HOSTNAME *HOST_IP *LOCAL_IP NODE_IP NODE_NAME POD_* TMPDIR TMP TEMP",
    "NVIDIA_VISIBLE_DEVICES HIP_VISIBLE_DEVICES ROCR_VISIBLE_DEVICES ASCEND*_VISIBLE_DEVICES",
    "HABANA_VISIBLE_* GPU_DEVICE_ORDINAL ZE_AFFINITY_MASK ONEAPI_DEVICE_SELECTOR",
    "MLU_VISIBLE_DEVICES MUSA_VISIBLE_DEVICES TPU_VISIBLE_* NEURON_RT_VISIBLE_CORES",
    # The machine's proxies and certificates.
    "HTTP_PROXY HTTPS_PROXY FTP_PROXY ALL_PROXY NO_PROXY *_proxy SSL_CERT_* *_CA_BUNDLE",
    # The scheduler's description of this process, such as its rank and its node.
    "SLURM* SRUN_* PBS_* LSB_* PMI_* PMIX_* OMPI_COMM_* KUBERNETES_*",
    "MV2_COMM_* MPI_LOCAL* JOB_COMPLETION_INDEX PET_NODE_RANK SM_CURRENT_HOST TPU_WORKER_ID",
)

_SECRET_NAME_PATTERN = r"""(?xi)
    # A word that ends so, as in PGPASSWORD. MAX_TOKENS and TIKTOKEN_CACHE_DIR are settings.
      (KEYS?|(?<!TIK)TOKEN|SECRETS?|PASSWORDS?|PASSWD|PASSPHRASE|(?<!BY)PASS|PWD)\d*(_|$)
    | (CREDENTIALS?|CREDS|AUTH|AUTHORIZATION|COOKIE|WEBHOOK|CONNECTION_?STRING)\d*(_|$)
    | (^|_)(PAT|PW|DSN|JWT|SAS|BEARER)(_|$)
    # These choose credentials, and boto3 would fail on a host that has other ones.
    | ^AWS_(\w*PROFILE|ROLE_|CONTAINER_|CONFIG_FILE)
"""
_SECRET_VALUE_PATTERN = r"""(?xi)
      ://[^/\s:]*(:\S*)?@                                            # scheme://user:password@host
    | ^\w+:[^/\s]+@                                                  # the same without a scheme
    | (password|passwd|secret|token|api.?key|\bsig)(=|["']\s*:)      # in a query or in JSON
    | PRIVATE\ KEY-----
    | (^|\s)(sk-|hf_|gh[opsu]_|github_pat_|glpat-|xox.-)[\w-]{30}    # well-known kinds of token
"""
_SWITCH_VALUES = ("", "0", "1", "true", "false")
"""These are no secrets, whatever the variable is called."""


def classify_variable(name: str, value: str) -> VariableKind:
    """Return what happens to one exported variable on another host."""
    if name == MASK_VARIABLE:
        return VariableKind.LOCAL
    if _matches_any(name, _OVERRIDING_NAMES):
        return VariableKind.OVERRIDE
    if _matches_any(name, _LOCAL_NAMES):
        return VariableKind.LOCAL
    if looks_secret(name, value):
        return VariableKind.SECRET
    return VariableKind.DEFAULT


def select_variables(env: Mapping[str, str], *kinds: VariableKind) -> dict[str, str]:
    """Return those variables of `env` that are of one of `kinds`."""
    return {name: value for name, value in env.items() if classify_variable(name, value) in kinds}


def looks_secret(name: str, value: str) -> bool:
    """Return whether a variable's name or its value suggests a secret."""
    if value.lower() in _SWITCH_VALUES:
        return False
    return bool(re.search(_SECRET_NAME_PATTERN, name) or re.search(_SECRET_VALUE_PATTERN, value))


def hide_secrets(plan: Plan) -> Plan:
    """Return a plan that may be printed: no variable in it has a value that looks like a secret."""
    roles = {
        name: replace(role, env=_hide_secret_values(role.env))
        for name, role in plan.job.roles.items()
    }
    job = replace(plan.job, roles=roles, global_env=_hide_secret_values(plan.job.global_env))
    launches = [replace(launch, env=_hide_secret_values(launch.env)) for launch in plan.launches]
    return replace(plan, job=job, launches=tuple(launches))


def _hide_secret_values(env: Mapping[str, str]) -> dict[str, str]:
    return {name: "<hidden>" if looks_secret(name, value) else value for name, value in env.items()}


def _matches_any(name: str, pattern_rows: tuple[str, ...]) -> bool:
    """Return whether `name` fits one of the shell patterns, of which each row has several."""
    return any(fnmatchcase(name, pattern) for row in pattern_rows for pattern in row.split())
