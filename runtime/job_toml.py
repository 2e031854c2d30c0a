"""A `JobSpec` read from a `job.toml`, and written as one.

Says what each key may hold; whether the numbers fit each other is `job.validate`'s business. All
mistakes of a file come together in one `ConfigError`, each naming its key, what stands there and
what is allowed.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, fields, is_dataclass, replace
from typing import Any, Literal, get_args

from runtime.base.textfile import parse_toml
from runtime.errors import ConfigError, suggest_name
from runtime.job import (
    ENTRY_FORMS,
    Entry,
    JobSpec,
    Kind,
    Policy,
    Resource,
    Restart,
    RoleSpec,
    find_device_problems,
    find_job_problems,
    find_role_problems,
    parse_entry,
    raise_problems,
)

# Reading. A converter returns the value or raises ValueError with what is allowed.

_Convert = Callable[[Any], Any]


def _whole(value: Any) -> int:
    if isinstance(value, bool) or not hasattr(value, "__index__"):
        raise ValueError("must be a whole number")
    return int(value)


def _number(value: Any) -> float:
    if isinstance(value, bool) or not hasattr(value, "__float__"):
        raise ValueError("must be a number")
    return float(value)


def _text(value: Any) -> str:
    if not isinstance(value, str) or not value:
        raise ValueError("must be text in quotes")
    return value


def _truth(value: Any) -> bool:
    if not isinstance(value, bool):
        raise ValueError("must be true or false")
    return value


def _table(value: Any) -> dict[str, Any]:
    if not isinstance(value, dict):
        raise ValueError("must be a table")
    return value


def _numbers(value: Any) -> dict[str, float]:
    return {name: _number(amount) for name, amount in _table(value).items()}


def _one_of(kind: Any) -> _Convert:
    names = {name.lower(): name for name in get_args(kind)}

    def convert(value: Any) -> Any:
        if str(value).lower() not in names:
            raise ValueError(f"must be one of {', '.join(names.values())}")
        return names[str(value).lower()]

    return convert


def _env(value: Any) -> dict[str, str]:
    bad = [name for name, text in _table(value).items() if not isinstance(text, str)]
    if bad:
        raise ValueError(f"values must be text in quotes ({', '.join(bad)})")
    return dict(value)


def _names(value: Any) -> tuple[str, ...]:
    given = [value] if isinstance(value, str) else value
    if not isinstance(given, list | tuple) or not all(
        isinstance(name, str) and name for name in given
    ):
        raise ValueError("must be a list of names")
    return () if given == ["none"] else tuple(given)


def _nnodes(value: Any) -> tuple[int, int]:
    low, colon, high = str(value).partition(":")
    if isinstance(value, bool) or not low.isdecimal() or (colon and not high.isdecimal()):
        raise ValueError('must be a whole number or "MIN:MAX"')
    return int(low), int(high or low)


def _entry(value: Any) -> Entry:
    try:
        return value if isinstance(value, Entry) else parse_entry(_text(value))
    except ConfigError as error:
        raise ValueError(error.reason) from None


def _collocation(value: Any) -> tuple[frozenset[str], ...]:
    if not isinstance(value, list) or not all(isinstance(names, list) for names in value):
        raise ValueError('must be a list of lists of roles, as [["actor", "rollout"]]')
    return tuple(frozenset(_names(names)) for names in value)


def _stages(value: Any) -> tuple[str | int, ...]:
    if not isinstance(value, list | tuple) or not all(isinstance(v, str | int) for v in value):
        raise ValueError("must be a list of names or numbers")
    return tuple(value)


def _failover(value: Any) -> tuple[str, float]:
    match value:
        case [str(label), int(seconds) | float(seconds)] if seconds > 0:
            return label, float(seconds)
    raise ValueError('must be a label and seconds above 0, as ["rack", 300]')


_JOB_KEYS: dict[str, _Convert] = {
    "name": _text,
    "node_num": _whole,
    "device_per_node": _whole,
    "device_type": _one_of(Literal["CPU", "GPU"]),
    "dl_type": _one_of(Literal["PRE", "SFT", "RL", "MULTIMODAL"]),
    "stream_type": _one_of(Literal["task", "data"]),
    "collocation": _collocation,
    "config": _table,
    "global_env": _env,
    "roles": _table,
}
_ROLE_KEYS: dict[str, _Convert] = {
    "entry": _entry,
    "kind": _one_of(Kind),
    "total": _whole,
    "per_group": _whole,
    "driver": _truth,
    "env": _env,
    "resource": _table,
    "restart": _table,
    "nnodes": _nnodes,
    "nproc_per_node": _whole,
    "python": _text,
    "workdir": _text,
    "preload": _names,
    "start_method": _one_of(Literal["fork", "spawn"]),
    "comm_auto_setup_process_group": _truth,
    "comm_pre_check": _truth,
    "init_process_group": _truth,
    "group": _text,
    "auto_visible_device": _truth,
    "rank_based_gpu_selection": _truth,
    "sub_stage": _stages,
    "node_group_failover": _failover,
}
_OF_SHAPE = r"^\S+\.(kind|total|per_group|nnodes|nproc_per_node) ="
"""Mistakes after which the other numbers of a role cannot be judged."""
_MEANT: dict[str, tuple[str, ...]] = {
    **dict.fromkeys(("gpu", "gpus", "num_gpus", "accelerator"), ("accelerator", "resource")),
    **dict.fromkeys(("replicas", "workers", "num_workers", "count"), ("total",)),
    "max_restarts": ("restart",),
}
"""For the hint after an unknown key."""
_RESTART_KEYS: dict[str, _Convert] = {"policy": _one_of(Policy), "max": _whole}
_RESOURCE_KEYS: dict[str, _Convert] = {
    "cpu": _number,
    "memory": _number,
    "disk": _number,
    "accelerator": _number,
    "extra": _numbers,
}


def job_from_toml(text: str, source: str = "job.toml") -> JobSpec:
    """Read a `job.toml`. `source` is how messages call it, and where the job's default name is from.

    Raises one `ConfigError` with a line for every mistake: unknown keys, wrong types, missing
    entries, and what `validate` finds.
    """
    return job_from_table(parse_toml(text, source), [], source)


def job_from_table(document: Mapping[str, Any], problems: list[str], source: str = "") -> JobSpec:
    """The job that a file, or a `JobBuilder` (no `source`), describes. `problems` were found before; they are raised
    together with those found here."""
    values = _read(document, "", _JOB_KEYS, problems)
    roles: dict[str, RoleSpec] = {}
    doubtful: set[str] = set()
    for name, table in values.pop("roles", {}).items():
        before = len(problems)
        roles[name] = _role_from_toml(name, table, problems)
        if len(problems) > before:
            doubtful.add(name)
        if not any(re.search(_OF_SHAPE, line) for line in problems[before:]):
            problems += find_role_problems(roles[name])
    name = values.pop("name", source.rpartition("/")[2].removesuffix(".toml") or "job")
    collocations = values.pop("collocation", ())
    job = JobSpec(name, roles, collocations, **values)
    shared = _sharing(job)
    # A file is not refused for shares that it has not asked for.
    if not source or not find_device_problems(shared):
        job = shared
    if roles or not document.get("roles"):
        problems += find_job_problems(job, frozenset(doubtful))
    raise_problems(problems, source)
    return job


def _sharing(job: JobSpec) -> JobSpec:
    """Collocated roles that ask for no device get an equal share of one."""
    shares = {name: 1 / len(together) for together in job.collocations for name in together}
    roles = dict(job.roles)
    for name, role in job.roles.items():
        if name in shares and not role.resource.accelerator and not role.resource.no_device:
            roles[name] = replace(
                role, resource=replace(role.resource, accelerator=shares[name], implied=True)
            )
    return replace(job, roles=roles)


def _read(
    table: Mapping[str, Any], where: str, keys: Mapping[str, _Convert], problems: list[str]
) -> dict[str, Any]:
    """The table's values converted; what is wrong goes to `problems`, and is left out."""
    values = {}
    for key, value in table.items():
        if key not in keys:
            meant = next((name for name in _MEANT.get(key, ()) if name in keys), str(key).lower())
            problems.append(
                f"{where}{key}: unknown key{suggest_name(meant, keys)}; allowed are {', '.join(keys)}"
            )
            continue
        try:
            values[key] = keys[key](value)
        except ValueError as error:
            problems.append(f"{where}{key} = {_shown(value)}: {error}")
    return values


def _shown(value: Any) -> str:
    try:
        text = _toml_value(value)
    except ConfigError:
        text = repr(value)
    return text if len(text) <= 60 else text[:57] + "..."


def _role_from_toml(name: str, table: Any, problems: list[str]) -> RoleSpec:
    where = f"roles.{name}."
    if not isinstance(table, dict):
        problems.append(f"roles.{name} = {_shown(table)}: must be a table, [roles.{name}]")
        table = {"entry": "unknown:unknown"}
    values = _read(table, where, _ROLE_KEYS, problems)
    if "entry" not in table:
        problems.append(f"{where}entry is missing: say {ENTRY_FORMS}")
    kind: Kind = values.pop("kind", "simple")
    entry = values.pop("entry", Entry("object", "unknown:unknown"))
    restart = _read(values.pop("restart", {}), f"{where}restart.", _RESTART_KEYS, problems)
    restart["only_killed"] = not restart
    restart.setdefault("policy", "gang" if kind == "elastic" else "one")
    resource = _read(values.pop("resource", {}), f"{where}resource.", _RESOURCE_KEYS, problems)
    resource["no_device"] = resource.get("accelerator") == 0
    if kind == "elastic" and ("nproc_per_node" in values or "nnodes" in values):
        each = max(1, values.get("nproc_per_node") or values.get("per_group", 1))
        nodes = max(1, values.get("total", 1) // each)
        values.setdefault("total", each * values.setdefault("nnodes", (nodes, nodes))[1])
    return RoleSpec(
        name, kind, entry, restart=Restart(**restart), resource=Resource(**resource), **values
    )


# Writing


def job_to_toml(job: JobSpec) -> str:
    """The job as a file. Raises `ConfigError` for what TOML cannot say."""
    lines = [f"name = {_toml_value(job.name)}"]
    for key in ("node_num", "device_per_node", "device_type", "dl_type", "stream_type"):
        if (value := getattr(job, key)) is not None:
            lines.append(f"{key} = {_toml_value(value)}")
    if job.collocations:
        lines.append(f"collocation = {_toml_value([sorted(names) for names in job.collocations])}")
    for key in ("config", "global_env"):
        lines += ["", f"[{key}]"]
        lines += [
            f"{_toml_key(k)} = {_toml_value(v)}" for k, v in _as_table(getattr(job, key)).items()
        ]
    for role in job.roles.values():
        if role.entry.form == "program":
            raise ConfigError(
                f"role {role.name}: a job.toml has no notation for programs (--no-python)"
            )
        if role.entry.code:
            raise ConfigError(
                f"role {role.name}: a job.toml can only name what is in a module, not {role.entry}"
            )
        lines += ["", f"[roles.{_toml_key(role.name)}]"]
        lines += [f"{key} = {_toml_value(value)}" for key, value in role_to_table(role).items()]
    return "\n".join(lines) + "\n"


def _as_table(value: Any) -> Mapping[Any, Any]:
    """A config may be a dataclass, or the namespace of argparse."""
    if isinstance(value, Mapping):
        return value
    return asdict(value) if is_dataclass(type(value)) else vars(value)


def role_to_table(role: RoleSpec) -> dict[str, Any]:
    """What a job.toml says about `role`: the needed keys, and those that differ from the default."""
    plain = RoleSpec(role.name, role.kind, role.entry)
    values = {"entry": str(role.entry), "kind": role.kind, "total": role.total}
    for item in fields(role):
        value = getattr(role, item.name)
        if (
            item.name in _ROLE_KEYS
            and item.name not in values
            and value != getattr(plain, item.name)
        ):
            values[item.name] = value
    values["restart"] = {"policy": role.restart.policy, "max": role.restart.max}
    if role.restart.only_killed:
        del values["restart"]
    if role.nnodes:
        values["nnodes"] = f"{role.nnodes[0]}:{role.nnodes[1]}"
    amounts = {key: amount for key in _RESOURCE_KEYS if (amount := getattr(role.resource, key))}
    if role.resource.implied:  # written down, it would be a demand that can be refused
        del amounts["accelerator"]
    if role.resource.no_device:
        amounts["accelerator"] = 0
    values.pop("resource", None)
    if amounts:
        values["resource"] = amounts
    return values


def _toml_key(key: Any) -> str:
    return key if re.fullmatch(r"[A-Za-z0-9_-]+", str(key)) else _toml_value(str(key))


def _toml_value(value: Any) -> str:
    import json

    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, int | float):
        return repr(value)
    if isinstance(value, str):
        # JSON's notation is TOML's, apart from DEL, which TOML wants escaped.
        return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")
    if isinstance(value, Sequence) and not isinstance(value, bytes):
        return f"[{', '.join(map(_toml_value, value))}]"
    if isinstance(value, Mapping):
        pairs = ", ".join(f"{_toml_key(k)} = {_toml_value(v)}" for k, v in value.items())
        return f"{{ {pairs} }}" if pairs else "{}"
    if hasattr(value, "isoformat"):
        return str(value.isoformat())
    raise ConfigError(f"TOML has no notation for {value!r} ({type(value).__name__})")
