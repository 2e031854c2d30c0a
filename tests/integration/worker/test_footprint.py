"""A worker differs from a rank of torchrun only in what docs/api/worker-process.md lists."""

import json
import re
import shutil
from fnmatch import fnmatchcase
from pathlib import Path

import pytest

from tests.support.job import ROOT

PROGRAMS = Path(__file__).with_name("footprint_programs")
PAGE = (ROOT / "docs" / "api" / "worker-process.md").read_text()
WATCHER = "runtime.worker.watcher."
SIZES_OF_THE_JOB = {"WORLD_SIZE", "LOCAL_WORLD_SIZE", "ROLE_WORLD_SIZE"}
OWNERS_OF_HIDDEN_THREADS = (WATCHER, "runtime.worker.signals", "runtime.checkpoint.claims")
STACK_READERS_OF_AN_UPDATE = {
    "runtime.weights.forward_passes",
    "runtime.weights.receive.loop_pause",
}


def list_code_spans(text):
    return set(re.findall(r"`([^`=]+)[^`]*`", text))


def compare(worker, rank, text):
    """Return the names in which `worker` differs from `rank`, and that `text` does not list."""
    names = worker["state"].keys() | rank["state"].keys()
    differing = {name for name in names if worker["state"].get(name) != rank["state"].get(name)}
    patterns = list_code_spans(text) | SIZES_OF_THE_JOB
    return sorted(
        name for name in differing if not any(fnmatchcase(name, each) for each in patterns)
    )


@pytest.mark.timeout(600)
def test_the_manual_lists_all_that_differs_from_torchrun(tmp_path, shell):
    shutil.copytree(PROGRAMS, tmp_path, dirs_exist_ok=True)
    output = shell(
        """
        unset PYTHON_COLLECT_RARELY
        export OMP_NUM_THREADS=1
        python -m torch.distributed.run --standalone --local-addr 127.0.0.1 probe.py rank
        python -m runtime.launch --standalone probe.py plain
        RUNTIME_WATCHER=0 python -m runtime.launch --standalone probe.py unwatched
        python -m runtime.launch --job job.toml
        true  # bash gives its last command another SHLVL.
        """,
        timeout=550,
    )
    workers = {path.stem: json.loads(path.read_text()) for path in tmp_path.glob("*.json")}
    rank = workers.pop("rank")
    assert workers.keys() == {"plain", "unwatched", "trainer", "engine"}, output

    # The page's sections build on each other, so a simpler job must do with its first part.
    texts = {
        "unwatched": PAGE[: PAGE.index("## The watcher")] + "`RUNTIME_WATCHER`",
        "plain": PAGE[: PAGE.index("## When you use")],
    }
    unlisted = {name: compare(each, rank, texts.get(name, PAGE)) for name, each in workers.items()}
    assert not any(unlisted.values()), f"the page does not list {unlisted}"

    most_descriptors = int(re.search(r"fewer than (\d+) descriptors", PAGE)[1])
    for name, worker in workers.items():
        assert worker["heap_searchers"] == [], name
        assert worker["torch_hooks"] == [], name
        assert worker["descriptors"] - rank["descriptors"] < most_descriptors, name
        assert all(each.startswith(OWNERS_OF_HIDDEN_THREADS) for each in worker["hidden_threads"])
        stack_readers = {each for each in worker["stack_readers"] if not each.startswith(WATCHER)}
        assert stack_readers == (STACK_READERS_OF_AN_UPDATE if name == "engine" else set()), name
    assert workers["unwatched"]["stack_readers"] == []
    assert workers["unwatched"]["hidden_threads"] == ["runtime.worker.signals"]
