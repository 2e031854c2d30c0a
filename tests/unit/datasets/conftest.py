"""Provide a small registered dataset."""

import pytest

from runtime import DatasetRegistry
from runtime.coordinator import links


@pytest.fixture
def eleven(tmp_path, monkeypatch):
    """Register the numbers below 11, in shards of three, and provide the dataset's id."""
    link = links.InProcessLink()
    monkeypatch.setattr(links, "_get_in_process_link", lambda: link)
    path = tmp_path / "eleven.jsonl"
    path.write_text("".join(f"{number}\n" for number in range(11)))
    DatasetRegistry().register("eleven", path, "jsonl", shard_size=3)
    return "eleven"
