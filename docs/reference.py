"""Add the full entries below each list of names in `docs/api/`. `zensical.toml` names this.

In the repository, a name's anchor is its row in such a list. On the site it is the entry that
mkdocstrings makes from the docstrings, so the same links work in both.
"""

import json
import re
from itertools import groupby

from markdown import Extension, Markdown
from markdown.preprocessors import Preprocessor

ANCHORED_NAME = re.compile(r'<a id="(?P<path>runtime\.[\w.]+)"></a>\[(?P<label>.+?)\]\(\S+\)')

# Users get these objects from the runtime, and never construct them.
NO_CONSTRUCTOR = {"merge_init_into_class": False}
FUTURE = NO_CONSTRUCTOR | {
    "filters": ["!^_", "!^(close|send|settle|set_running_or_notify_cancel|throw)$"]
}
ONLY_DOCUMENTED = {"show_if_no_docstring": False}
OPTIONS_BY_NAME = {
    "Dispatcher": ONLY_DOCUMENTED,
    "Environment": ONLY_DOCUMENTED,
    "Future": FUTURE,
    "FutureSequence": FUTURE,
    "Leased": NO_CONSTRUCTOR,
    "LocalEnvironment": ONLY_DOCUMENTED,
    "MultiWorkerFuture": NO_CONSTRUCTOR,
    "Node": NO_CONSTRUCTOR | {"members": False},
    "RoleActor": NO_CONSTRUCTOR,
    "Run": NO_CONSTRUCTOR,
    "SglangWeightReceiver": {"heading_level": 3},
    "TaskContext": ONLY_DOCUMENTED,
    "UserRpcProxy": NO_CONSTRUCTOR,
    "VllmWeightReceiver": {"heading_level": 3},
    "Worker": NO_CONSTRUCTOR,
    "kv": {"separate_signature": False, "show_attribute_values": False},
}


def choose_options(path: str, label: str) -> dict:
    """Return the options of mkdocstrings for one entry."""
    name = path.rpartition(".")[2]
    if name in OPTIONS_BY_NAME:
        return OPTIONS_BY_NAME[name]
    if path.startswith("runtime.integrations."):
        # The methods are hooks, which the other library or a checkpoint calls.
        return {"heading_level": 3, "members": False}
    if path.startswith("runtime.config."):
        section = label.strip("`")
        return NO_CONSTRUCTOR | {
            "heading": section,
            "toc_label": section,
            "show_labels": False,
            "filters": ["!^_", "!^is_interval_set$"],
        }
    return {}


def expand_table(table: str) -> str:
    """Return the table with links to its names' entries, followed by those entries."""
    label_by_path = dict(ANCHORED_NAME.findall(table))
    blocks = [ANCHORED_NAME.sub(r"[\g<label>](#\g<path>)", table)]
    for path, label in label_by_path.items():
        is_member = path.rpartition(".")[0] in label_by_path
        if not is_member:  # A member is in the entry of its class.
            options = json.dumps(choose_options(path, label))
            blocks.append(f"::: {path}\n    options: {options}")
    return "\n\n".join(blocks)


class TableExpander(Preprocessor):
    def run(self, lines: list[str]) -> list[str]:
        expanded = []
        for is_table, group in groupby(lines, key=lambda line: line.startswith("|")):
            if is_table:
                expanded += expand_table("\n".join(group)).split("\n")
            else:
                expanded += group
        return expanded


class ReferenceExtension(Extension):
    def extendMarkdown(self, md: Markdown) -> None:
        # This priority comes before the step that sets raw HTML aside.
        md.preprocessors.register(TableExpander(md), "reference", priority=21)
