"""The soak's checks fire on histories that the job which is wrong on purpose does not make."""

import json
from types import SimpleNamespace

import pytest

from tests.soak import checks
from tests.soak.records import History
from tests.soak.soak import Outcome, Setup

PUT = {"kind": "put item", "token": "a", "began": 0}
COMES_AGAIN = [{"kind": "acked item", "token": "a"}, {"kind": "got item", "token": "a"}]
READ = {"kind": "read counter", "count": 1, "seen_token": "a", "began": 5}

# A check, a history in the order of time, and what the check must say of it.
CASES = {
    "weights go back": (
        checks.check_weights,
        [{"kind": "weights", "version": 2000}, {"kind": "weights", "version": 1005}],
        ["p got version 1005 after 2000"],
    ),
    "an older step is restored": (
        checks.check_checkpoints,
        [{"kind": "committed", "step": 20}, {"kind": "start"}, {"kind": "restored", "step": 10}],
        ["p restored step 10, though 20 was committed"],
    ),
    "ranks restore different steps": (
        checks.check_checkpoints,
        [{"kind": "start"}, {"kind": "restored", "step": 10}, {"kind": "restored", "step": 13}],
        ["the ranks of incarnation 0 restored the steps [10, 13]"],
    ),
    "a read is stale": (
        checks.check_kv,
        [{"kind": "wrote counter", "count": 2}, READ],
        ["p read 1 after 2 was acknowledged"],
    ),
    "a refused write is seen": (
        checks.check_kv,
        [{"kind": "refused write", "token": "a"}, READ],
        ["p saw a write that was refused"],
    ),
    "a lost process wakes with an item": (
        checks.check_queue,
        [
            PUT | {"attempts": 1},
            {"kind": "acked item", "token": "a"},
            {"kind": "got item", "token": "a", "process": "frozen"},
            {"kind": "crash", "text": "frozen was declared lost", "process": "frozen"},
        ],
        [],
    ),
    "an item comes again": (
        checks.check_queue,
        [PUT | {"attempts": 1}, *COMES_AGAIN],
        ["item a came again after its ack"],
    ),
    "an item that was put twice may": (
        checks.check_queue,
        [PUT | {"attempts": 2}, *COMES_AGAIN],
        [],
    ),
    "a shard is left out": (
        checks.check_shards,
        [
            *({"kind": "worked on shard", "epoch": 0, "shard": shard} for shard in range(1, 12)),
            {"kind": "all shards done", "last_epoch": 0},
        ],
        ["shard 0 of epoch 0 was never handed out"],
    ),
    "a worker runs a call twice": (
        checks.check_group,
        [{"kind": "grader ran", "pid": 7, "request": 3}] * 2,
        ["p ran request 3 after request 3"],
    ),
    "the job finishes early": (
        checks.check_exit,
        [],
        ["the job has finished, though its trainer has not"],
    ),
}


@pytest.mark.parametrize("name", CASES)
def test_a_check_names_what_is_wrong(name, tmp_path):
    check, records, expected = CASES[name]
    lines = [
        json.dumps({"time": second, "process": "p", "incarnation": 0, **record}) + "\n"
        for second, record in enumerate(records, start=1)
    ]
    (tmp_path / "records").mkdir()
    (tmp_path / "records" / "p").write_text("".join(lines))
    history = History(tmp_path)
    history.refresh()
    site_with_intact_files = SimpleNamespace(run_command=lambda *_: SimpleNamespace(returncode=0))

    outcome = Outcome(Setup(seed=1), history, exit_code=0)

    assert list(check(outcome, site_with_intact_files)) == expected
