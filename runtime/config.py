"""Settings: frozen records, filled from a file and the environment.

Precedence, low to high: default, file, environment, argument. The file is `--config`, else
`RUNTIME_CONFIG`, else `./runtime.toml` if there is one; the variables are `RUNTIME_<SECTION>_<KEY>`.
An unknown key, or a value that is not allowed, is a `ConfigError` that names file and key.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from runtime.base import ranks
from runtime.base.logs import LogSpec
from runtime.base.textfile import parse_toml, read_text
from runtime.errors import ConfigError, suggest_name

DEFAULT_FILE = "runtime.toml"
GROUP_LIMIT_VARIABLE = "RUNTIME_PROCESS_GROUP_START_TIMEOUT_S"
"""The variable that sets `ProcessGroupConfig.start_timeout_s`."""


@dataclass(frozen=True)
class CoordinatorConfig:
    """How the control plane tells the living from the dead. Milliseconds."""

    heartbeat_interval_ms: int = 1000
    heartbeat_timeout_ms: int = 30_000
    address: str = "127.0.0.1:50051"
    """Of a standing coordinator."""


@dataclass(frozen=True)
class CheckpointConfig:
    """Defaults of a `CheckpointManager`: keep the newest n, compress or not. `interval_steps` has no effect."""

    interval_steps: int = 1000
    keep_last_n: int = 5
    compression: str = "none"


@dataclass(frozen=True)
class StorageConfig:
    """Where checkpoints go unless the program says so. `timeout_s`: how long S3 may be silent in one request."""

    backend: str = "local"
    path: str = ""
    bucket: str = ""
    region: str = ""
    endpoint_url: str = ""
    timeout_s: int = 60


@dataclass(frozen=True)
class DatasetConfig:
    """How datasets are cut into shards, fetched from S3, and cached."""

    default_shard_size: int = 10_000
    prefetch_shards: int = 2
    cache_dir: str = ""
    """Where indexes and converted files are kept. Empty: in the user's cache folder."""
    cache_limit_gib: int = 50


@dataclass(frozen=True)
class ProcessGroupConfig:
    """How long the ranks of a process group have to meet and to connect."""

    start_timeout_s: int = 600


@dataclass(frozen=True)
class Config:
    """All settings of a process. `source` is the file that they were read from, or ""."""

    coordinator: CoordinatorConfig = field(default_factory=CoordinatorConfig)
    checkpoint: CheckpointConfig = field(default_factory=CheckpointConfig)
    log: LogSpec = field(default_factory=LogSpec)
    source: str = ""
    storage: StorageConfig = field(default_factory=StorageConfig)
    dataset: DatasetConfig = field(default_factory=DatasetConfig)
    process_group: ProcessGroupConfig = field(default_factory=ProcessGroupConfig)

    @classmethod
    def from_file(cls, path: str | os.PathLike[str]) -> Config:
        """What the file says, over the defaults, below the environment. Raises `ConfigError`."""
        name = os.fspath(path)
        return load_config(_read(name), name, os.environ)

    def louder(self, steps: int) -> Config:
        """The same with the general log level `steps` lower (of `-v`), or higher if negative (of `-q`)."""
        level = min(50, max(10, self.log.level - 10 * steps))
        return replace(self, log=replace(self.log, level=level))


def read_config(path: str | None = None, env: Mapping[str, str] | None = None) -> Config:
    """The settings of this process: of the file `path`, else that of `RUNTIME_CONFIG`, else of
    `./runtime.toml` if there is one. Raises `ConfigError`."""
    env = os.environ if env is None else env
    name = path or env.get("RUNTIME_CONFIG") or ""
    if not name and not os.path.exists(DEFAULT_FILE):
        return load_config("", "", env)
    return load_config(_read(name or DEFAULT_FILE), name or DEFAULT_FILE, env)


own_rank = ranks.get_rank
own_world_size = ranks.get_world_size
own_role = ranks.get_role


def _read(name: str) -> str:
    try:
        return read_text(name)
    except OSError as error:
        raise ConfigError(f"config file {name}: {error.strerror}") from None


_SECTIONS: dict[str, dict[str, type | tuple[str, ...]]] = {
    "coordinator": {"heartbeat_interval_ms": int, "heartbeat_timeout_ms": int, "address": str},
    "checkpoint": {
        "interval_steps": int,
        "keep_last_n": int,
        "compression": ("none", "gzip", "zstd", "lz4"),
    },
    "dataset": {
        "default_shard_size": int,
        "prefetch_shards": int,
        "cache_dir": str,
        "cache_limit_gib": int,
    },
    "process_group": {"start_timeout_s": int},
    "storage": {
        "backend": ("local", "s3"),
        **dict.fromkeys(("path", "bucket", "region", "endpoint_url"), str),
        "timeout_s": int,
    },
}
"""What each key may hold: a whole number of at least 1, any text, or one of some words."""


def load_config(document: str, source: str, env: Mapping[str, str]) -> Config:
    """Settings from a file's text and an environment. Raises one `ConfigError` for all mistakes."""
    tables = parse_toml(document, source) if document else {}
    problems: list[str] = []
    values = _values(tables, source, env, problems)
    config = Config(
        CoordinatorConfig(**values["coordinator"]),
        CheckpointConfig(**values["checkpoint"]),
        source=source,
        dataset=DatasetConfig(**values["dataset"]),
        storage=StorageConfig(**values["storage"]),
        process_group=ProcessGroupConfig(**values["process_group"]),
    )
    problems += _contradictions(config)
    try:
        config = replace(config, log=parse_log_spec(env.get("RUNTIME_LOG", "")))
    except ConfigError as error:
        problems.append(error.reason)
    if problems:
        raise ConfigError("\n".join(problems))
    return config


def _values(
    tables: Mapping[str, Any], source: str, env: Mapping[str, str], problems: list[str]
) -> dict[str, dict[str, Any]]:
    """By section and key, what the file and then the variables say. Mistakes go to `problems`."""
    values: dict[str, dict[str, Any]] = {section: {} for section in _SECTIONS}

    def take(section: str, key: str, value: Any, where: str, *, variable: bool = False) -> None:
        keys = _SECTIONS[section]
        allowed, meant = keys.get(key), value
        if allowed is int and variable and value.isdecimal():
            meant = int(value)
        elif isinstance(allowed, tuple) and isinstance(value, str):
            meant = value.lower()
        if key not in keys:
            problems.append(
                f"{where}: unknown key{suggest_name(key, keys)}; allowed are {', '.join(keys)}"
            )
        elif allowed is str and not isinstance(meant, str):
            problems.append(f"{where} = {value!r}: must be a text in quotes")
        elif isinstance(allowed, tuple) and meant not in allowed:
            problems.append(f"{where} = {value!r}: must be one of {', '.join(allowed)}")
        elif allowed is int and (type(meant) is not int or meant < 1):
            problems.append(f"{where} = {value!r}: must be a whole number of at least 1")
        else:
            values[section][key] = meant

    for section, table in tables.items():
        if section not in _SECTIONS:
            allowed = ", ".join(f"[{name}]" for name in _SECTIONS)
            problems.append(
                f"{source}: {section}: unknown section{suggest_name(section, _SECTIONS)}; "
                f"allowed are {allowed}"
            )
        elif not isinstance(table, dict):
            problems.append(f"{source}: {section}: must be a section, [{section}]")
        else:
            for key, value in table.items():
                take(section, key, value, f"{source}: [{section}] {key}")
    for section, keys in _SECTIONS.items():
        for key in keys:
            name = f"RUNTIME_{section}_{key}".upper()
            if text := env.get(name, "").strip():
                take(section, key, text, name, variable=True)
    return values


def _contradictions(config: Config) -> list[str]:
    times = config.coordinator
    if times.heartbeat_timeout_ms >= 2 * times.heartbeat_interval_ms:
        return []
    return [
        f"{config.source or 'settings'}: [coordinator] heartbeat_timeout_ms = "
        f"{times.heartbeat_timeout_ms}: must be at least twice heartbeat_interval_ms "
        f"({times.heartbeat_interval_ms}), else one late heartbeat is a death"
    ]


# RUNTIME_LOG

_LEVELS = {"debug": 10, "info": 20, "warning": 30, "warn": 30, "error": 40, "critical": 50}


def parse_log_spec(text: str) -> LogSpec:
    """Read "info,runtime.control=debug": a level for all, and levels by module. "" is warning.

    A module may leave the package's name out: "control" is "runtime.control". Raises `ConfigError`.
    """
    level = LogSpec().level
    modules: dict[str, int] = {}
    for part in (part.strip() for part in text.split(",")):
        if not part:
            continue
        name, equals, word = part.rpartition("=")
        found = _LEVELS.get(word.strip().lower())
        name = name.strip()
        if found is None or (equals and not name):
            allowed = ", ".join(name for name in _LEVELS if name != "warn")
            raise ConfigError(
                f"RUNTIME_LOG={text!r}: {part!r} is not LEVEL or MODULE=LEVEL; levels are {allowed}"
            )
        if not equals:
            level = found
        else:
            modules[name if name.partition(".")[0] == "runtime" else f"runtime.{name}"] = found
    return LogSpec(level, tuple(modules.items()))
