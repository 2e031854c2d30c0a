"""A path finds the same files in a bucket as on a disk."""

from types import SimpleNamespace

import pytest

from runtime import DatasetError
from runtime.datasets.files import storage
from runtime.datasets.files.finding import find_files

NAMES = ["a.txt", "d/1.txt", "d/2.txt", "d/2.csv", "d/e/f/3.txt", "dd/4.txt", "[x]/5.txt"]


@pytest.fixture
def listed_prefixes(monkeypatch):
    """Put a dict in the place of the bucket, and provide the prefixes that it is asked for."""
    prefixes = []

    def list_stamps(prefix):
        prefixes.append(prefix)
        return {name: (len(name), "tag") for name in NAMES if name.startswith(prefix)}

    def open_bucket(address):
        return SimpleNamespace(path=address.path, list_stamps=list_stamps)

    monkeypatch.setattr(storage, "_open_bucket", open_bucket)
    return prefixes


def describe_files(base, pattern):
    return [
        (
            listing.root.removeprefix(base),
            {path.removeprefix(base): size for path, size in listing.sizes.items()},
            listing.is_folder,
        )
        for listing in storage.list_files(f"{base}/{pattern}")
    ]


@pytest.mark.parametrize(
    "pattern",
    ["", "d", "d/", "[x]", "d/1.txt", "*.txt", "d/?.txt", "*/2.*", "d/**", "**/*.txt", "{d,dd}"],
)
def test_a_bucket_is_listed_like_a_folder(tmp_path, listed_prefixes, pattern):
    for name in NAMES:
        path = tmp_path / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(name)
    assert describe_files("s3://bucket", pattern) == describe_files(str(tmp_path), pattern)


@pytest.mark.parametrize(("members", "listings"), [(8, 9), (9, 2)])
def test_many_members_of_braces_share_one_listing(listed_prefixes, members, listings):
    found = storage.list_files(f"s3://bucket/d/{{1..{members}}}.txt")
    assert [len(listing.sizes) for listing in found] == [1, 1] + [0] * (members - 2)
    assert len(listed_prefixes) == listings


def test_a_file_of_another_size_is_refused(tmp_path):
    path = tmp_path / "a.txt"
    path.write_text("abc")
    with pytest.raises(DatasetError, match="has changed"), storage.open_file(str(path), 2):
        pass


@pytest.mark.parametrize(
    ("name", "advice"), [("a.parquet", "is the format 'parquet'"), ("a.txt", "any ending")]
)
def test_another_format_is_suggested_only_for_its_own_ending(tmp_path, name, advice):
    (tmp_path / name).write_text("1")
    with pytest.raises(DatasetError, match=advice):
        find_files([str(tmp_path)], "jsonl", None)
