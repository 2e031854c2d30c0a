"""The reference pages say what the code says. REWRITE=1 writes `docs/api.md` anew from the docstrings."""

import dataclasses
import inspect
import os
import re
import tomllib
from operator import attrgetter
from pathlib import Path

import runtime
from runtime import job_toml
from runtime.config import Config
from runtime.job import IDENTITY_ENV

DOCS = Path(__file__).parents[2] / "docs"
SECTIONS = {
    "In a worker": "current_worker Worker ActorInfo JobInfo init shutdown",
    "Calls": "rpc RoleGroup RoleActor Future FutureSequence Whole remote export_rpc_method export_rpc_instance create_rpc_proxy UserRpcProxy",
    "Data": "DataQueue Leased",
    "Datasets": "data.loader data.blend DatasetRegistry ShardAssignment ShardedDataset ShardIterator Shard ShardManager ConsistentHash DataLoaderIter patch_dataloader",
    "Checkpoints": "CheckpointManager SaveHandle latest_checkpoint notify_checkpoint RecoveryInfo CheckpointWriter StorageBackend LocalBackend S3Backend",
    "Worker groups": "VirtualCluster WorkerGroup WorkerBuilder MultiWorkerFuture ResourceUsage NamedSharding BatchedDataDict",
    "Pipelines": "LocalEnvironment Environment Stream TaskContext Packet StopSignal Dispatcher Result",
    "Coordination": "barrier lock kv members master Member Node TrainingOrchestrator CoordinatorService Config",
    "Jobs": "start attach add_roles remove_role Run JobHandle JobBuilder DLJobBuilder JobSpec RoleSpec Resource Restart JobStatus WorkerStatus",
    "Errors": " ".join(
        name for name in runtime.__all__ if runtime._MODULE_OF.get(name) == "runtime.errors"
    ),
}


def words(thing):
    return " ".join((thing.__doc__ or "").split())


def head(name, function, owner=None):
    """How it is called, and its twin for code with or without an event loop."""
    parameters = [
        p.replace(annotation=p.empty)
        for p in inspect.signature(function).parameters.values()
        if p.name != "self"
    ]
    call = re.sub(r"<[^>]*>", "…", str(inspect.Signature(parameters)))
    twins = "".join(
        f", `{name}{end}`"
        for end in ("_async", "_sync")
        if hasattr(owner, name + end) and name != "save"
    )
    return f"`{'await ' * inspect.iscoroutinefunction(function)}{name}{call}`{twins}"


def members(cls):
    own = [base for base in reversed(cls.__mro__) if base.__module__.startswith("runtime.")]
    for name, member in {
        name: member for base in own for name, member in vars(base).items()
    }.items():
        plain = re.sub("_a?sync$", "", name)
        if name.startswith("_") or (plain not in (name, "save") and hasattr(cls, plain)):
            continue
        if words(member).startswith("For event loops") or name == "settle":
            continue
        if isinstance(member, property):
            yield f"- `{name}`: {words(member)}".rstrip(": ")
        elif inspect.isfunction(member) or isinstance(member, classmethod):
            yield f"- {head(name, getattr(cls, name), cls)}: {words(member)}".rstrip(": ")


def entry(name):
    thing = attrgetter(name)(runtime)
    assert thing.__doc__, name
    text = inspect.cleandoc(thing.__doc__)
    if getattr(thing, "__name__", name) != name.rpartition(".")[2]:
        return [f"Another name of `{thing.__name__}`."]
    if inspect.isfunction(thing):
        return [head(name, thing, runtime), text]
    if not inspect.isclass(thing):
        return [text, "\n".join(members(type(thing)))]
    if issubclass(thing, Exception):
        return [text, "Bases: " + ", ".join(f"`{base.__name__}`" for base in thing.__bases__) + "."]
    given_by_us = name in (
        "Worker",
        "UserRpcProxy",
        "Run",
        "Future",
        "FutureSequence",
        "Leased",
        "RoleActor",
        "Node",
    )
    return ["" if given_by_us else head(name, thing), text, "\n".join(members(thing))]


def test_the_api_page_is_made_of_the_docstrings_of_all_public_names():
    # A name with a dot belongs to a subpackage, and is not in `__all__`.
    named = [name for name in " ".join(SECTIONS.values()).split() if "." not in name]
    assert {name.removesuffix("_async") for name in runtime.__all__} == {*named, "__version__"}
    parts = [
        "# API",
        "All names are imported from `runtime`. Times are seconds. The *peer loop* is the runtime's own event loop, on a thread beside your code. This page is made from the docstrings.",
    ]
    parts.append(" · ".join(f"[{title}](#{title.lower().replace(' ', '-')})" for title in SECTIONS))
    for title, names in SECTIONS.items():
        parts += [
            f"## {title}",
            *(part for name in names.split() for part in (f"### {name}", *entry(name))),
        ]
    page = "\n\n".join(filter(None, parts)) + "\n"
    page = re.sub(r"(`[^`]*`)|<", lambda found: found[1] or "&lt;", page)
    if os.environ.get("REWRITE"):
        (DOCS / "api.md").write_text(page)
    assert (DOCS / "api.md").read_text() == page


def test_every_key_of_a_job_file_is_on_its_page():
    keys = (
        job_toml._JOB_KEYS | job_toml._ROLE_KEYS | job_toml._RESOURCE_KEYS | job_toml._RESTART_KEYS
    )
    assert [key for key in keys if f"`{key}`" not in (DOCS / "job-toml.md").read_text()] == []


def test_the_settings_page_has_all_defaults_and_variables():
    page, defaults = (DOCS / "settings.md").read_text(), dataclasses.asdict(Config())
    del defaults["log"], defaults["source"]
    assert tomllib.loads(re.search(r"(?s)```toml(.*?)```", page)[1]) == defaults
    assert [name for name in IDENTITY_ENV if f"`{name}`" not in page] == []
