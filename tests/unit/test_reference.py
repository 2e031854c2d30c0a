"""The reference pages say what the code says. REWRITE=1 writes the API's pages anew."""

import dataclasses
import os
import re
import tomllib
from pathlib import Path

import runtime
from runtime import job_toml
from runtime.config import Config
from runtime.job.validation import IDENTITY_ENV
from tests.support import api_pages

DOCS = Path(__file__).parents[2] / "docs"


def test_every_public_name_is_on_one_page():
    paths = [path for topic in api_pages.TOPICS for path in topic.paths]
    names = [path.rpartition(".")[2] for path in paths]
    assert len(set(names)) == len(names)
    public = {name.removesuffix("_async") for name in runtime.__all__}
    assert public - set(names) == {"__version__"}


def test_the_api_pages_are_made_of_the_docstrings():
    pages = api_pages.write_pages()
    if os.environ.get("REWRITE"):
        for name, text in pages.items():
            (DOCS / name).write_text(text)
    stored = [DOCS / "api.md", *DOCS.glob("api/*.md")]
    assert {str(path.relative_to(DOCS)): path.read_text() for path in stored} == pages


def test_every_key_of_a_job_file_is_on_its_page():
    keys = (
        job_toml._JOB_KEYS | job_toml._ROLE_KEYS | job_toml._RESOURCE_KEYS | job_toml._RESTART_KEYS
    )
    assert [key for key in keys if f"`{key}`" not in (DOCS / "jobs.md").read_text()] == []


def test_the_settings_page_has_all_defaults_and_variables():
    page, defaults = (DOCS / "settings.md").read_text(), dataclasses.asdict(Config())
    del defaults["log"], defaults["source"]
    assert tomllib.loads(re.search(r"(?s)```toml(.*?)```", page)[1]) == defaults
    assert [name for name in IDENTITY_ENV if f"`{name}`" not in page] == []
