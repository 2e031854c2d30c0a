"""Where checkpoints go, by what the user wrote."""

from __future__ import annotations

from pathlib import Path

import pytest

from runtime.errors import MisuseError
from runtime.storage.paths import resolve_folder


@pytest.fixture(autouse=True)
def somewhere(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", "/home/ada")
    monkeypatch.setenv("SCRATCH", "/scratch/ada")
    monkeypatch.delenv("NOT_SET", raising=False)


@pytest.mark.parametrize(
    ("path", "folder"),
    [
        ("/data/run", "/data/run"),
        ("~", "/home/ada"),
        ("~/run", "/home/ada/run"),
        (Path("~/run"), "/home/ada/run"),
        ("$SCRATCH/run", "/scratch/ada/run"),
        ("${SCRATCH}/run", "/scratch/ada/run"),
        ("/data/a~b: 3", "/data/a~b: 3"),
    ],
)
def test_a_path_means_what_it_means_in_a_shell(path: str | Path, folder: str) -> None:
    assert resolve_folder(path) == folder


def test_a_relative_path_is_below_the_working_directory(tmp_path: Path) -> None:
    assert resolve_folder("run", "policy") == str(tmp_path / "run" / "policy")


@pytest.mark.parametrize(
    ("path", "words"),
    [
        ("az://bucket/run", "is an unsupported URL"),
        ("gs://bucket/run", "give a local or mounted folder"),
        (Path("gs://bucket/run"), "give a local or mounted folder"),
        ("file:///data/run", "give a local or mounted folder"),
        ("~nobody-of-this-name/run", "this home is not known; write the whole path"),
        ("$NOT_SET/run", "this variable is not set here; set it, or"),
        ("/data/${NOT_SET}/run", "this variable is not set here; set it, or"),
    ],
)
def test_what_would_become_an_odd_folder_is_refused_saying_what_to_write(
    path: str | Path, words: str
) -> None:
    with pytest.raises(MisuseError, match=words) as refused:
        resolve_folder(path)
    assert repr(str(path)) in str(refused.value)


def test_a_folder_that_is_there_may_have_any_name(tmp_path: Path) -> None:
    (tmp_path / "a$NOT_SET").mkdir()
    assert resolve_folder("a$NOT_SET/run") == str(tmp_path / "a$NOT_SET" / "run")


def test_a_file_is_no_folder(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    for path in ("file", "file/below"):
        with pytest.raises(MisuseError, match=r"storage_path: .*/file is not a directory"):
            resolve_folder(path)
