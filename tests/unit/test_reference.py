"""The reference leaves nothing out, and the package points to no file that only a clone has."""

import ast
import dataclasses
import os
import re
from pathlib import Path

import runtime
from runtime import job_toml
from runtime.config import Config
from runtime.job.validation import IDENTITY_ENV
from tests.unit.api_lists import ROW, SECTION_BY_CLASS, refresh_rows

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


def list_rows():
    return ROW.findall(read_pages(DOCS / "api"))


def list_entries():
    """Return the listed names without the members of classes."""
    paths = list_rows()
    return [path for path in paths if path.rpartition(".")[0] not in paths]


def test_the_lists_have_the_summary_and_the_file_of_each_name():
    for page in sorted(DOCS.glob("api/*.md")):
        expected = refresh_rows(page.read_text())
        if os.environ.get("REWRITE"):
            page.write_text(expected)
        assert page.read_text() == expected, "run `REWRITE=1 pytest tests/unit/test_reference.py`"


def test_every_public_name_has_one_entry():
    names = [entry.rpartition(".")[2] for entry in list_entries()]
    assert len(set(names)) == len(names)
    public = {*runtime.__all__, *runtime.cluster.__all__, *runtime.data.__all__}
    assert public - set(names) == {"__version__"}


def test_every_setting_is_listed():
    expected = set()
    for class_name, section in SECTION_BY_CLASS.items():
        path = f"runtime.config.{class_name}"
        fields = dataclasses.fields(getattr(Config(), section))
        expected.add(path)
        expected.update(f"{path}.{field.name}" for field in fields if field.repr)
    assert expected - set(list_rows()) == set()


def test_the_manual_names_every_key_of_a_job_file():
    manual = read_pages(DOCS)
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
