"""The reference leaves nothing out, and the package points to no file that only a clone has."""

import ast
import re
from operator import attrgetter
from pathlib import Path

import pytest

import runtime
from docs import reference
from docs.definitions import find_definition
from runtime import job_toml
from runtime.base.annotations import read_signature
from runtime.job.validation import IDENTITY_ENV

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "docs"

PUBLIC_MODULES = [
    "runtime",
    "runtime.checkpoint",
    "runtime.cluster",
    "runtime.data",
    "runtime.dataflow",
    "runtime.datasets",
    "runtime.errors",
    "runtime.integrations.lightning",
    "runtime.integrations.megatron",
    "runtime.integrations.sglang",
    "runtime.integrations.transformers",
    "runtime.integrations.vllm",
    "runtime.job_toml",
]
FILE_OF_A_CLONE = re.compile(r"\b(docs|examples|bench|tests)/|\w\.md\b|constraints\.txt")


def read_pages(folder):
    return "".join(page.read_text() for page in folder.glob("*.md"))


@pytest.mark.parametrize("page", reference.PAGES, ids=lambda page: page.name)
def test_the_pages_agree_with_the_source(page):
    is_current = page.read_text() == reference.generate_page(page)
    assert is_current, "run `python -m docs.reference`"


def test_every_public_name_has_one_entry():
    paths = reference.list_entries(read_pages(DOCS / "api"))
    names = [path.rpartition(".")[2] for path in paths]
    assert len(set(names)) == len(names)
    public = {*runtime.__all__, *runtime.cluster.__all__, *runtime.data.__all__}
    assert public - set(names) == {"__version__"}


@pytest.mark.parametrize(
    "path", ["DataQueue", "DataQueue.get", "RoleGroup.call", "RoleSpec", "WorkerGroup", "start"]
)
def test_a_printed_signature_has_the_parameters_of_the_real_object(path):
    heading = re.escape(f"# `{path}`")
    code = re.search(rf"(?s){heading}\n\n```py\n(?:def )?(.*?)\n```", read_pages(DOCS / "api"))[1]
    arguments = ast.parse(f"def {code}: ...").body[0].args
    printed = {node.arg for node in ast.walk(arguments) if isinstance(node, ast.arg)}
    real = read_signature(attrgetter(path)(runtime)).parameters
    assert printed == set(real) - {"self"}


def test_a_class_links_to_its_base_and_prints_only_the_listed_members():
    path = "runtime.integrations.sglang.SglangWeightReceiver"
    entry = "\n".join(reference.format_entry(path, ["update", "update_async"]))
    assert "(weights.md#runtime.WeightReceiver)" in entry
    assert re.findall(r"### `\w+\.(\w+)`", entry) == ["update", "update_async"]


@pytest.mark.parametrize("class_name", reference.MEMBERS_WITHOUT_ENTRY)
def test_a_promised_member_without_an_entry_exists_and_is_named_under_its_class(class_name):
    entry_pattern = rf'(?s)<a id="([\w.]+)"></a>\s+## `{class_name}`(.*?)(?=^## |^# |\Z)'
    text = read_pages(DOCS / "api")
    path, entry = re.search(entry_pattern, text, re.MULTILINE).groups()
    entry += text.partition(f"## More of `{class_name}`")[2].partition("\n## ")[0]
    members = find_definition(path).find_members()
    for name in reference.MEMBERS_WITHOUT_ENTRY[class_name].split():
        assert name in members
        assert re.search(rf"`(await )?{name}\b|^    {name}:", entry, re.MULTILINE), name


def test_the_manual_names_every_key_of_a_job_file():
    manual = read_pages(DOCS) + (DOCS / "api/job-file.md").read_text()
    keys = (
        job_toml._JOB_KEYS | job_toml._ROLE_KEYS | job_toml._RESOURCE_KEYS | job_toml._RESTART_KEYS
    )
    assert [key for key in keys if f"`{key}`" not in manual] == []


def test_the_manual_names_every_variable_that_tells_a_worker_who_it_is():
    manual = read_pages(DOCS) + read_pages(DOCS / "api")
    assert [name for name in IDENTITY_ENV if f"`{name}`" not in manual] == []


def list_texts_for_users(path):
    """Return the strings of a module. The docstring of an internal one is for contributors."""
    statements = ast.parse(path.read_text()).body
    module = ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")
    if module not in PUBLIC_MODULES:
        statements = statements[1:]
    nodes = [node for statement in statements for node in ast.walk(statement)]
    constants = [node.value for node in nodes if isinstance(node, ast.Constant)]
    return [value for value in constants if isinstance(value, str)]


def test_no_message_or_public_docstring_points_to_a_file_that_only_a_clone_has():
    found = []
    for path in sorted((ROOT / "runtime").rglob("*")):
        if path.suffix not in (".py", ".js", ".html"):
            continue
        source = path.read_text()
        if FILE_OF_A_CLONE.search(source):
            texts = list_texts_for_users(path) if path.suffix == ".py" else source.splitlines()
            found += [f"{path.name}: {text}" for text in texts if FILE_OF_A_CLONE.search(text)]
    assert found == []
