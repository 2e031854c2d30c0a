"""Write the API's pages from the docstrings, in three tiers: core, topics, and other systems."""

import inspect
import re
from operator import attrgetter
from typing import NamedTuple

import runtime


class Topic(NamedTuple):
    """One page of the reference."""

    page: str
    title: str
    module: str
    """Where the page's names are imported from. A name with a dot has a path of its own."""
    manual: str
    names: str

    @property
    def paths(self):
        """List the names as attributes of `runtime`."""
        prefix = f"{self.module}.".removeprefix("runtime.")
        return [name if "." in name else prefix + name for name in self.names.split()]

    @property
    def imports(self):
        """Say where the page's names are imported from, with the exceptions."""
        names_by_module = {}
        for name in self.names.split():
            module, _, short_name = name.rpartition(".")
            if module:
                names_by_module.setdefault(module, []).append(f"`{short_name}`")
        clauses = [f"`{self.module}`"]
        for module, names in names_by_module.items():
            clauses.append(f"{' and '.join(names)} from `runtime.{module}`")
        return ", but ".join(clauses)


CORE = {
    "JobBuilder": "describe a job and its roles",
    "start": "start a job from a script or a notebook",
    "attach": "connect to a job that runs",
    "Run": "follow, call and stop a job",
    "current_worker": "find this worker's rank and config, and report its progress",
    "init": "use the runtime inside torchrun, srun or mpirun",
    "rpc": "let other workers call a function or a method",
    "RoleGroup": "call the workers of a role, or send them weights",
    "Future": "get the result of a call",
    "DataQueue": "pass items from one role to another",
    "WeightSender": "publish a sharded model's weights for other roles",
    "WeightReceiver": "fetch those weights into any other sharding",
    "barrier": "wait for the other workers",
    "kv": "share small values",
    "lock": "let one worker at a time do something",
    "data.loader": "give each rank its batches, and resume where they stopped",
    "CheckpointManager": "save and restore a training state",
    "RuntimeFault": "catch any error of the runtime",
}

REPLACEMENTS = {
    "DLJobBuilder": "JobBuilder",
    "JobHandle": "Run",
    "UserRpcProxy": "RoleGroup",
    "TrainingOrchestrator": "barrier notify_checkpoint",
    "CheckpointWriter": "CheckpointManager",
    "ShardManager": "loader",
    "DataLoaderIter": "loader",
}
"""The names that users know from other systems, and what new code uses instead."""

REPLACEMENT_LIMITS = {
    "TrainingOrchestrator": "They need a job. At a standing coordinator, use this class.",
    "ShardManager": "To read shards with code of your own, use `ShardIterator`.",
    "DataLoaderIter": "That takes no `IterableDataset`, for which this class remains.",
}
"""What the replacement of a name cannot do."""

_ERRORS = [name for name in runtime.__all__ if name in vars(runtime.errors)]

TOPICS = [
    Topic(
        "jobs",
        "Jobs",
        "runtime",
        "[Jobs from Python](../jobs.md)",
        "JobBuilder start attach Run add_roles remove_role job_toml.job_from_toml JobSpec RoleSpec "
        "Resource Restart JobStatus WorkerStatus Config",
    ),
    Topic(
        "temporary-roles",
        "Temporary roles and reservations",
        "runtime",
        "[Adding and removing roles](../added-roles.md)",
        "add_temporary_role TemporaryRole find_role describe_role list_roles kill_workers "
        "admit_role release_needs "
        "reserve wait_for_reservation release_reservation describe_reservation "
        "find_reservation list_reservations list_hosts offer_amounts",
    ),
    Topic(
        "workers",
        "In a worker",
        "runtime",
        "[Getting started](../getting-started.md)",
        "current_worker Worker ActorInfo JobInfo server_url server_urls init shutdown Node",
    ),
    Topic(
        "calls",
        "Calls and queues",
        "runtime",
        "[Calls, streams and queues](../calls.md)",
        "rpc RoleGroup RoleActor Future FutureSequence put Whole remote export_rpc_method "
        "export_rpc_instance create_rpc_proxy DataQueue Leased",
    ),
    Topic(
        "weights",
        "Weights",
        "runtime",
        "[Weights from trainers to engines](../weights.md)",
        "WeightSender WeightReceiver TensorShard DeliveryReport TensorGroup",
    ),
    Topic(
        "coordination",
        "Coordination",
        "runtime",
        "[Calls, streams and queues](../calls.md) and [Without a job](../coordinator.md)",
        "barrier lock kv members master Member CoordinatorService",
    ),
    Topic(
        "checkpoint",
        "Checkpoints",
        "runtime.checkpoint",
        "[Checkpoints](../checkpoints.md)",
        "CheckpointManager SaveHandle latest_checkpoint notify_checkpoint RecoveryInfo "
        "StorageBackend LocalBackend S3Backend",
    ),
    Topic(
        "datasets",
        "Datasets",
        "runtime.datasets",
        "[Datasets](../data.md)",
        "data.loader data.blend DatasetRegistry ShardAssignment ShardedDataset ShardIterator Shard "
        "ConsistentHash patch_dataloader",
    ),
    Topic(
        "cluster",
        "Worker groups",
        "runtime.cluster",
        "[Worker groups](../worker-groups.md)",
        "VirtualCluster WorkerGroup WorkerBuilder MultiWorkerFuture ResourceUsage NamedSharding "
        "BatchedDataDict init_process_group ddp",
    ),
    Topic(
        "dataflow",
        "Pipelines",
        "runtime.dataflow",
        "[Pipelines](../dataflow.md)",
        "LocalEnvironment Environment Stream TaskContext Packet StopSignal Dispatcher Result",
    ),
    Topic(
        "errors",
        "Errors",
        "runtime.errors",
        "[Failures and exit codes](../failures.md)",
        " ".join(sorted(_ERRORS, key=lambda name: name != "RuntimeFault")),
    ),
    Topic(
        "other-systems",
        "Names from other systems",
        "runtime",
        "[Coming from Ray](../from-ray.md) and [Without a job](../coordinator.md)",
        " ".join(REPLACEMENTS),
    ),
]

_NOT_CONSTRUCTED_BY_USERS = {
    "Future",
    "FutureSequence",
    "Leased",
    "MultiWorkerFuture",
    "Node",
    "RoleActor",
    "Run",
    "UserRpcProxy",
    "Worker",
}
_VARIANT_SUFFIXES = ("_async", "_sync")


def write_pages():
    """Return the text of each page, by its path below `docs/`."""
    pages = {"api.md": _write_overview()}
    for topic in TOPICS:
        pages[f"api/{topic.page}.md"] = _write_topic(topic)
    return pages


def _write_overview():
    core_rows = [f"| {_link(name, 'api/')} | {purpose} |" for name, purpose in CORE.items()]
    *topics, other_systems = TOPICS
    topic_rows = [f"| [{topic.title}](api/{topic.page}.md) | {topic.imports} |" for topic in topics]
    return _join(
        "# API",
        "## Core",
        "Most programs need only these names, which come from `import runtime`.",
        "\n".join(["| use | to |", "| --- | --- |", *core_rows]),
        "Times are in seconds. Where a function has an `…_async` variant, its entry says so.",
        "## By topic",
        "\n".join(["| page | import from |", "| --- | --- |", *topic_rows]),
        "The names in `runtime.integrations` are explained in [With transformers, TRL and "
        "Lightning](transformers.md) and [With vLLM](vllm.md).",
        "## Coming from other systems",
        f"[These names](api/{other_systems.page}.md) let code from other systems run with few "
        "changes. Each entry says what new code uses instead.",
    )


def _write_topic(topic):
    parts = [
        f"# {topic.title}",
        f"Import these names from {topic.imports}. The manual explains them in {topic.manual}. "
        "This page is made from the docstrings, and is part of the [API](../api.md).",
    ]
    for name, path in zip(topic.names.split(), topic.paths, strict=True):
        short_name = name.rpartition(".")[2]
        parts.append(f"## {short_name}")
        if name != short_name:
            parts.append(f"Its full name is `runtime.{path}`.")
        if name in REPLACEMENTS:
            links = " and ".join(map(_link, REPLACEMENTS[name].split()))
            limit = REPLACEMENT_LIMITS.get(name, "")
            parts.append(f"In new code use {links}. {limit}".rstrip())
        parts += _describe(short_name, attrgetter(path)(runtime))
    return _join(*parts)


def _link(name, folder=""):
    """Link to the entry of a name."""
    short_name = name.rpartition(".")[2]
    for topic in TOPICS:
        if any(path.rpartition(".")[2] == short_name for path in topic.paths):
            return f"[`{name}`]({folder}{topic.page}.md#{short_name.lower()})"
    raise KeyError(name)


def _join(*paragraphs):
    page = "\n\n".join(filter(None, paragraphs)) + "\n"
    # Outside of code, Markdown would take "<role>" for a tag.
    return re.sub(r"(`[^`]*`)|<", lambda match: match[1] or "&lt;", page)


def _describe(name, value):
    """Return the paragraphs of one public name."""
    assert value.__doc__, name
    docstring = inspect.cleandoc(value.__doc__)
    if getattr(value, "__name__", name) != name:
        return [f"This is another name of `{value.__name__}`."]
    if inspect.isfunction(value):
        return [_format_call(name, value, runtime), docstring]
    if not inspect.isclass(value):
        return [docstring, _list_members(type(value))]
    if issubclass(value, Exception):
        bases = ", ".join(f"`{base.__name__}`" for base in value.__bases__)
        return [docstring, f"Bases: {bases}."]
    if name in _NOT_CONSTRUCTED_BY_USERS:
        return [docstring, _list_members(value)]
    return [_format_call(name, value), docstring, _list_members(value)]


def _format_call(name, function, owner=None):
    """Show how a function is called, and name its sync or async variant."""
    parameters = [
        parameter.replace(annotation=parameter.empty)
        for parameter in inspect.signature(function).parameters.values()
        if parameter.name != "self"
    ]
    # Default objects print with their address.
    arguments = re.sub(r"<[^>]*>", "…", str(inspect.Signature(parameters)))
    keyword = "await " if inspect.iscoroutinefunction(function) else ""
    forms = [f"{keyword}{name}{arguments}"]
    forms += [name + suffix for suffix in _VARIANT_SUFFIXES if _is_variant(name + suffix, owner)]
    return ", ".join(f"`{form}`" for form in forms)


def _is_variant(name, owner):
    """Tell whether `name` is the sync or async variant of another attribute of `owner`."""
    if name == "save_async":  # It saves bytes, and `save` a state.
        return False
    base_name = re.sub("_a?sync$", "", name)
    return base_name != name and hasattr(owner, name) and hasattr(owner, base_name)


def _list_members(cls):
    """List the public methods and properties of a class, with those that it inherits from us."""
    members = {}
    for base in reversed(cls.__mro__):
        if base.__module__.startswith("runtime."):
            members.update(vars(base))

    hidden = {"settle", "set_running_or_notify_cancel"}
    if "throw" in members:  # The class is a coroutine, and only event loops call these.
        hidden |= {"send", "throw", "close"}

    lines = []
    for name, member in members.items():
        text = " ".join((member.__doc__ or "").split())
        is_internal = name.startswith("_") or name in hidden
        if is_internal or _is_variant(name, cls):
            continue
        if isinstance(member, property):
            lines.append(f"- `{name}`: {text}".rstrip(": "))
        elif inspect.isfunction(member) or isinstance(member, classmethod):
            lines.append(f"- {_format_call(name, getattr(cls, name), cls)}: {text}".rstrip(": "))
    return "\n".join(lines)
