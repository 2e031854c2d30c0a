"""Workers from a zygote and by exec, without a launcher around them."""

from __future__ import annotations

import asyncio
import json
import logging
import os
import pickle
import signal
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from runtime.processes import child, proctable, spawn, zygote
from runtime.processes.spawn import ExitStatus
from runtime.processes.starter import NewWorker, Starter
from runtime.processes.tunables import make_tunables
from runtime.processes.watch import ChildWatcher
from tests.integration.launcher.waiting import until

ROOT = str(Path(__file__).resolve().parents[3])
TARGETS = "tests.integration.launcher.targets"


@pytest.fixture
async def starter() -> AsyncIterator[Starter]:
    spawn.become_subreaper()
    starter = Starter(preload_timeout_s=20.0)
    yield starter
    starter.close()
    spawn.kill_descendants()


class Group:
    """Workers that are started together, with their output."""

    def __init__(self, folder: Path, count: int, function: str, **env: str) -> None:
        self.folder, self.exits = folder, dict[int, ExitStatus]()
        self.outputs: list[tuple[int, int]] = []
        self.workers: list[NewWorker] = []
        for number in range(count):
            (out, stdout), (err, stderr) = os.pipe(), os.pipe()
            self.outputs.append((out, err))
            order = child.ChildSpec(
                f"{TARGETS}:{function}",
                pickle.dumps(str(folder / f"{number}.json")),
                {**os.environ, "PYTHONPATH": ROOT, "RANK": str(number), **env},
                str(folder),
                os.getpid(),
                title=f"w-{number}",
            )
            self.workers.append(NewWorker(order, stdout, stderr))

    def preloading(self, *modules: str) -> Group:
        self.workers = [w._replace(spec=w.spec._replace(preload=modules)) for w in self.workers]
        return self

    def watch(self, pids: list[int]) -> list[ChildWatcher]:
        return [
            ChildWatcher(pid, lambda watch, exit: self.exits.update({watch.pid: exit}))
            for pid in pids
        ]

    async def ends(self, pids: list[int]) -> list[dict[str, Any]]:
        """What they wrote down, when all have ended."""
        await until(lambda: len(self.exits) == len(pids), 20)
        return [json.loads((self.folder / f"{n}.json").read_text()) for n in range(len(pids))]

    def printed(self) -> list[tuple[str, str]]:
        texts = []
        for pair in self.outputs:
            with open(pair[0]) as out, open(pair[1]) as err:
                texts.append((out.read(), err.read()))
        return texts


@pytest.mark.parametrize("method", ["fork", "exec"])
async def test_workers_are_our_children_with_all_that_was_ordered(
    starter: Starter, tmp_path: Path, method: str
) -> None:
    group = Group(tmp_path, 3, "describe", COLOUR="blue")
    if method == "fork":
        pids = await starter.fork(group.workers)
    else:
        pids = await starter.exec(sys.executable, group.workers)
    group.watch(pids)
    facts = await group.ends(pids)
    assert [fact["pid"] for fact in facts] == pids
    assert set(group.exits.values()) == {ExitStatus(code=7)}
    assert group.printed() == [("to stdout\n", "to stderr\n")] * 3
    for rank, fact in enumerate(facts):
        assert (fact["ppid"], fact["sid"]) == (os.getpid(), fact["pid"])
        assert (fact["cwd"], fact["stdin"], fact["fds"]) == (str(tmp_path), "/dev/null", [])
        assert fact["env"] == group.workers[rank].spec.env
        assert fact["sigterm"] == str(int(signal.SIG_DFL))
        assert fact["oom"] >= 500
    assert len({fact["numpy"] for fact in facts}) == len({fact["random"] for fact in facts}) == 3


async def test_a_zygote_serves_again_and_again_with_what_it_has_imported(
    starter: Starter, tmp_path: Path
) -> None:
    zygotes = set()
    for _ in range(2):
        group = Group(tmp_path, 1, "describe").preloading("numpy", "colorsys")
        pids = await starter.fork(group.workers)
        group.watch(pids)
        (fact,) = await group.ends(pids)
        assert "colorsys" in fact["modules"]
        zygotes.add(tuple(starter.zygote_pids))
        group.printed()
    assert len(zygotes) == 1


LIBRARY = """
import os, sys
CACHE = os.path.abspath("cache")
STREAM = sys.stderr

def show(_):
    print({version}, CACHE, STREAM is sys.stderr)
"""


async def test_a_preload_sees_what_a_worker_would_and_is_renewed_after_an_edit(
    starter: Starter, tmp_path: Path
) -> None:
    async def run_worker() -> tuple[str, list[int]]:
        group = Group(tmp_path, 1, "", PYTHONPATH=f"{ROOT}:{tmp_path}").preloading("library")
        (worker,) = group.workers
        spec = worker.spec._replace(function="library:show")
        group.watch(await starter.fork([worker._replace(spec=spec)]))
        await until(lambda: group.exits, 20)
        ((out, _),) = group.printed()
        return out, starter.zygote_pids

    (tmp_path / "library.py").write_text(LIBRARY.format(version=1))
    out, zygotes = await run_worker()
    assert out == f"1 {tmp_path}/cache True\n"

    await starter.end_outdated_zygotes()
    assert await run_worker() == (out, zygotes)

    (tmp_path / "library.py").write_text(LIBRARY.format(version=22))
    await starter.end_outdated_zygotes()
    out, _ = await run_worker()
    assert out.startswith("22 ")


async def test_a_zygote_ends_when_it_has_been_idle_and_is_replaced(
    starter: Starter, tmp_path: Path
) -> None:
    for _ in range(2):
        group = Group(tmp_path, 1, "describe")
        pids = await starter.fork(group.workers)
        (zygote_pid,) = starter.zygote_pids
        group.watch(pids)
        starter.end_idle_zygotes(pids, idle_s=0)
        await group.ends(pids)
        starter.end_idle_zygotes([], idle_s=3600)
        starter.end_idle_zygotes([], idle_s=0, keep_all=True)
        assert starter.zygote_pids == [zygote_pid]
        starter.end_idle_zygotes([], idle_s=0)
        await until(lambda pid=zygote_pid: proctable.read_process(pid) is None, 20)
        group.printed()


async def run_with_preloads(
    starter: Starter, folder: Path, *modules: str, **env: str
) -> list[dict[str, Any]]:
    """Fork two workers that may preload the modules in `folder`, and return their facts."""
    group = Group(folder, 2, "describe", PYTHONPATH=f"{ROOT}:{folder}", **env).preloading(*modules)
    pids = await starter.fork(group.workers)
    group.watch(pids)
    facts = await group.ends(pids)
    group.printed()
    return facts


async def test_roles_share_a_zygote_only_if_they_agree_in_what_its_imports_have_read(
    starter: Starter, tmp_path: Path
) -> None:
    (tmp_path / "paint.py").write_text(
        "import os\nos.environ['PAINT'] = os.getenv('COLOUR', 'none')\ndel os.environ['GONE']"
    )
    roles = [({}, 1), ({"COLOUR": "red"}, 2), ({"COLOUR": "red", "UNREAD": "1"}, 2), ({}, 2)]
    for env, zygote_count in roles:
        for fact in await run_with_preloads(starter, tmp_path, "paint", GONE="1", **env):
            assert fact["env"]["PAINT"] == env.get("COLOUR", "none")
            assert "GONE" not in fact["env"]
        assert len(starter.zygote_pids) == zygote_count


async def test_a_trainer_and_a_rollout_share_a_zygote_and_keep_their_own_handling_of_nccl_errors(
    starter: Starter, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    name = "TORCH_NCCL_ASYNC_ERROR_HANDLING"
    monkeypatch.delenv(name, raising=False)
    for env in ({name: "1"}, {}):
        for fact in await run_with_preloads(starter, tmp_path, "colorsys", **env):
            assert fact["env"].get(name) == env.get(name)
    assert len(starter.zygote_pids) == 1


async def test_a_module_that_reads_the_rank_is_left_to_the_workers_and_earlier_ones_are_not(
    starter: Starter, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "early.py").write_text("import os\nos.environ['IMPORTER'] = str(os.getpid())")
    (tmp_path / "ranked.py").write_text("import os\nos.environ['SEEN'] = os.getenv('RANK', '0')")
    for _ in range(2):
        facts = await run_with_preloads(starter, tmp_path, "early", "ranked")
        assert [fact["env"]["SEEN"] for fact in facts] == ["0", "1"]
        (importer,) = {fact["env"]["IMPORTER"] for fact in facts}
        assert int(importer) in starter.zygote_pids
    assert caplog.messages == [
        "ranked cannot be imported before the workers are forked, so they start more slowly: "
        "the import reads RANK, which is set for each worker"
    ]


async def test_the_python_may_be_a_command_line(starter: Starter, tmp_path: Path) -> None:
    group = Group(tmp_path, 1, "describe")
    # `timeout` stays as the parent of the worker, as `uv run` does.
    command = f"timeout 600 env 'CAME=through env' {sys.executable}"
    pids = await starter.exec(command, group.workers)
    group.watch(pids)
    (fact,) = await group.ends(pids)
    assert (fact["env"]["CAME"], [fact["ppid"]]) == ("through env", pids)
    group.printed()


async def test_a_zygote_that_was_started_before_is_used_if_it_fits(
    starter: Starter, tmp_path: Path
) -> None:
    started = zygote.start({**zygote.guess_worker_env(), "PYTHONPATH": ROOT})
    os.environ["PYTHONPATH"], before = ROOT, os.environ.get("PYTHONPATH")
    try:
        starter.adopt(zygote.FirstZygotes(started, started), uses_runtime=False)
    finally:
        if before is None:
            del os.environ["PYTHONPATH"]
        else:
            os.environ["PYTHONPATH"] = before
    group = Group(tmp_path, 1, "describe", OMP_NUM_THREADS="2", **make_tunables(os.environ))
    pids = await starter.fork(group.workers)
    group.watch(pids)
    await group.ends(pids)
    group.printed()
    assert starter.zygote_pids == [started.pid]


async def test_a_killed_zygote_is_replaced_and_its_workers_live_on(
    starter: Starter, tmp_path: Path
) -> None:
    first = Group(tmp_path, 1, "sleep")
    (sleeper,) = await starter.fork(first.workers)
    (watch,) = first.watch([sleeper])
    (old,) = starter.zygote_pids
    os.kill(old, signal.SIGKILL)
    second = Group(tmp_path, 1, "describe")
    pids = await starter.fork(second.workers)
    second.watch(pids)
    await second.ends(pids)
    assert watch.poll() is None
    assert starter.zygote_pids != [old]
    watch.kill()
    for group in (first, second):
        group.printed()
    await until(lambda: watch.exit is not None)
    assert watch.exit == ExitStatus(signal=9)


async def test_a_cancelled_start_leaves_the_next_one_a_zygote(
    starter: Starter, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    cancelled = Group(tmp_path, 1, "sleep")
    group = Group(tmp_path, 1, "describe")
    await starter.prepare([cancelled.workers[0].spec])
    starts = [asyncio.create_task(starter.fork(each.workers)) for each in (cancelled, group)]
    await asyncio.sleep(0)  # The first has asked the zygote, and the second waits for its turn.
    starts[0].cancel()
    pids = await starts[1]
    group.watch(pids)
    await group.ends(pids)
    assert "started by exec" not in caplog.text
    for each in (cancelled, group):
        each.printed()


async def test_a_preload_that_hangs_is_given_up(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    spawn.become_subreaper()
    (tmp_path / "stuck.py").write_text(
        "import time\nif 'zygote' in open('/proc/self/cmdline').read(): time.sleep(60)\n"
    )
    starter = Starter(preload_timeout_s=0.5)
    group = Group(tmp_path, 2, "describe", PYTHONPATH=f"{ROOT}:{tmp_path}").preloading("stuck")
    with caplog.at_level(logging.WARNING, "runtime"):
        pids = await starter.fork(group.workers)
    group.watch(pids)
    await group.ends(pids)
    group.printed()
    (record,) = caplog.records
    assert record.message.endswith(": importing took longer than 0.5 s")
    starter.close()
    spawn.kill_descendants()


async def test_cancelled_preparations_leave_a_starter_that_works(
    starter: Starter, tmp_path: Path
) -> None:
    (tmp_path / "slow.py").write_text("import time\ntime.sleep(1)\n")
    group = Group(tmp_path, 1, "describe", PYTHONPATH=f"{ROOT}:{tmp_path}").preloading("slow")
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.2):
            await starter.prepare([worker.spec for worker in group.workers])
    pids = await starter.fork(group.workers)
    group.watch(pids)
    await group.ends(pids)
    group.printed()


async def test_a_worker_dies_with_its_parent_also_when_exec_was_used(tmp_path: Path) -> None:
    """The parent here is a process in between, which starts a sleeper and is killed."""
    code = f"""
import asyncio, os, pickle, sys
sys.path.insert(0, {ROOT!r})
from runtime.processes import child, spawn
from runtime.processes.starter import NewWorker, Starter
from runtime.processes.tunables import make_tunables

async def main():
    spawn.become_subreaper()
    starter = Starter()
    for method in (starter.fork, lambda w: starter.exec(sys.executable, w)):
        order = child.ChildSpec(
            "{TARGETS}:sleep", pickle.dumps(0), dict(os.environ), "/", os.getpid()
        )
        pids = await method([NewWorker(order, os.dup(1), os.dup(2))])
        print(*pids, flush=True)
    await asyncio.sleep(60)

asyncio.run(main())
"""
    spawn.become_subreaper()
    read_end, write_end = os.pipe()
    pid = spawn.start(
        [sys.executable, "-c", code],
        env={**os.environ, "PYTHONPATH": ROOT},
        streams=spawn.StandardStreams(stdout=write_end),
    )
    os.close(write_end)
    printed = b""
    while printed.count(b"\n") < 2:
        printed += os.read(read_end, 100)
    os.close(read_end)
    await until(lambda: all(proctable.read_process(int(worker)) for worker in printed.split()))
    os.kill(pid, signal.SIGKILL)
    await until(lambda: not proctable.list_descendants())
    spawn.reap_orphans()
