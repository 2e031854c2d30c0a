"""What every test must leave behind: nothing.

An autouse guard looks at this process before and after each test: asyncio tasks, threads, sockets,
child processes, runtime directories, shared memory. What is new and does not go away within a
moment fails the test that made it. Asynchronous unit tests also fail when code of the package
blocks the event loop (`blockbuster`); tests of real processes may block, since they are made of
waiting. A test that must block says so with `@pytest.mark.may_block`.
"""

from __future__ import annotations

import asyncio
import gc
import glob
import inspect
import logging
import os
import shutil
import signal
import sys
import tempfile
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path

import pytest
from blockbuster import BlockBuster
from hypothesis import HealthCheck, settings

from runtime.base.logs import warn_once
from runtime.base.user_program import background_saves, ending
from tests.support import shared_memory
from tests.support.fixtures import launch, shell, write
from tests.support.folders import TIMEOUTS, find_folder, is_in_long_file, starts_processes
from tests.support.hosts import HAS_FAILED, hosts, own_homes, testbed
from tests.support.processes import Process, all_pids, look_at
from tests.support.real_gpu_runs import RealGpuRun
from tests.support.s3 import s3, s3_server
from tests.support.stream_races import no_stream_races  # noqa: F401 - every test uses it

__all__ = ["hosts", "launch", "own_homes", "s3", "s3_server", "shell", "testbed", "write"]

_GRACE_S = float(os.environ.get("RUNTIME_TEST_GRACE_S", "5.0"))
"""How long threads, sockets and children that are on their way out may take."""

_LASTING_THREADS = ("zmq.utils.garbage",)
"""Modules of threads that a library starts once and keeps: pyzmq's, which lets go of large buffers
that were sent.
"""

_HELPERS = ("multiprocessing.resource_tracker", "multiprocessing.forkserver")
"""Children that the standard library starts once and keeps until the interpreter ends."""


# The same cases in each run, however slow the machine is. `--hypothesis-profile=default` tries
# others.
settings.register_profile(
    "seeded", derandomize=True, deadline=None, suppress_health_check=list(HealthCheck)
)
settings.load_profile("seeded")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--real-gpus",
        action="store_true",
        help="run tests/gpu on this machine's GPUs instead of the stand-in",
    )


def pytest_configure(config: pytest.Config) -> None:
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell's `&` ignores it
    signal.signal(signal.SIGHUP, signal.SIG_DFL)  # and nohup this one
    os.environ["AWS_EC2_METADATA_DISABLED"] = "true"  # boto3 asks no server but the test's
    os.environ.setdefault("OMP_NUM_THREADS", "1")  # Several test processes share the cores.
    shared_memory.make_private()
    # On a busy machine, a thread of gloo wakes, preempts the holder of a lock, and spins on that
    # lock. Under this policy, which all children inherit, a thread that wakes preempts nobody.
    with suppress(OSError):  # Some sandboxes have only the default policy.
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    config.addinivalue_line("markers", "may_block: this asynchronous test may block its event loop")
    config.addinivalue_line("markers", "real_gpus: this test runs only with --real-gpus")
    if config.getoption("real_gpus"):
        # Only here, since importing that module makes a run compile the stand-in.
        from tests.support.gpus import are_gpus_real, use_real_gpus

        # The workers of xdist inherit the answer, which takes seconds.
        if not are_gpus_real():
            use_real_gpus()
        config.pluginmanager.register(RealGpuRun(config))


def pytest_collectstart() -> None:
    gc.disable()  # The tests' imports make millions of objects, and hardly any garbage.


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if not config.getoption("real_gpus"):
        # Deselect these tests, since in CI a skipped test fails.
        deselected = [test for test in items if test.get_closest_marker("real_gpus")]
        config.hook.pytest_deselected(items=deselected)
        items[:] = [test for test in items if not test.get_closest_marker("real_gpus")]
    # The many short files of this folder come last, so that all test processes end together.
    items.sort(key=lambda test: find_folder(test) == "integration")
    items.sort(key=is_in_long_file, reverse=True)
    for test in filter(starts_processes, items):
        if test.get_closest_marker("timeout") is None:
            test.add_marker(pytest.mark.timeout(TIMEOUTS[find_folder(test)]))


def pytest_collection_finish(session: pytest.Session) -> None:
    # Compile the stand-in GPU here, where it counts against no test's time limit.
    gpus = sys.modules.get("tests.support.gpus")
    uses_standin = gpus is not None and not gpus.are_gpus_real()
    if uses_standin and shutil.which("g++") and not session.config.option.collectonly:
        gpus.build_library()
    gc.freeze()  # or each full collection would look at torch and at all the tests again
    gc.enable()


def pytest_runtest_makereport(item: pytest.Item, call: pytest.CallInfo[None]) -> None:
    if call.when == "call":
        item.stash[HAS_FAILED] = call.excinfo is not None


@pytest.fixture(scope="session", autouse=True)
def _runtime_dir() -> Iterator[Path]:
    """A runtime directory of this test run only: what is left in it is ours.

    Short, for ipc paths.
    """
    path = Path(tempfile.mkdtemp(prefix="rt-", dir="/tmp"))
    before = os.environ.get("RUNTIME_TMPDIR")
    os.environ["RUNTIME_TMPDIR"] = str(path)
    yield path
    if before is None:
        del os.environ["RUNTIME_TMPDIR"]
    else:
        os.environ["RUNTIME_TMPDIR"] = before
    shutil.rmtree(path, ignore_errors=True)


@pytest.fixture(scope="session", autouse=True)
def _dataset_cache(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Keep the cache of datasets out of the user's home."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("RUNTIME_DATASET_CACHE_DIR", str(tmp_path_factory.mktemp("dataset-cache")))
        yield


@pytest.fixture
def directory() -> Iterator[Path]:
    """For unix sockets: their paths are short, which pytest's `tmp_path` is not."""
    made = Path(tempfile.mkdtemp(prefix="rt-"))
    yield made
    shutil.rmtree(made)


@pytest.fixture(scope="session", autouse=True)
def _idle_loop() -> Iterator[None]:
    """A loop for plugins that ask for the current one outside of any test (looptime does), closed
    at the end.
    """
    loop = asyncio.new_event_loop()
    asyncio.set_event_loop(loop)
    yield
    asyncio.set_event_loop(None)
    loop.close()


@pytest.fixture(autouse=True)
def _logging_as_it_was() -> Iterator[None]:
    """What `configure_logging` set in a test ends with it: `caplog` of the next one sees our
    records.
    """
    ours = logging.getLogger("runtime")
    before = (list(ours.handlers), ours.level, ours.propagate)
    yield
    if before == (ours.handlers, ours.level, ours.propagate):
        return
    ours.handlers[:], ours.level, ours.propagate = before
    for name, logger in list(logging.Logger.manager.loggerDict.items()):
        if name.startswith("runtime.") and isinstance(logger, logging.Logger):
            logger.setLevel(logging.NOTSET)


@pytest.fixture(autouse=True)
def _new_program() -> Iterator[None]:
    """Forget what earlier tests have restored or warned of, since each stands for a new program."""
    warn_once.cache_clear()
    runs = sys.modules.get("runtime.checkpoint.managing.runs")
    if runs is not None:
        runs._uses.clear()
    yield
    # A step that a test has lost on purpose must not fail the end of a later test, or of pytest.
    background_saves._tracked_saves.clear()
    ending._state.actions.pop(ending.Step.STORE_CHECKPOINTS, None)
    ending._state.failures.clear()


@pytest.fixture(autouse=True)
def _nothing_left_behind(_runtime_dir: Path, _idle_loop: None) -> Iterator[None]:
    """Fail the test that leaves a thread, socket, child process, runtime directory or shared
    memory.
    """
    threads, sockets, others = set(threading.enumerate()), _sockets(), frozenset(all_pids())
    files = _runtime_entries(_runtime_dir)
    memory = shared_memory.list_names()
    yield
    left = {
        "threads": lambda: {t.name for t in set(threading.enumerate()) - threads if not _lasts(t)},
        "sockets": lambda: _sockets() - sockets,
        "child processes": lambda: _children(besides=others),
        "runtime directories": lambda: _runtime_entries(_runtime_dir) - files,
        "shared memory": lambda: shared_memory.find_orphans(since=memory),
    }
    found = _still_there(left)
    assert not found, "the test left behind: " + "; ".join(f"{k}: {v}" for k, v in found.items())


@pytest.fixture(autouse=True)
def _loop_is_clean(_nothing_left_behind: None, request: pytest.FixtureRequest) -> Iterator[None]:
    """Asynchronous tests: no task outlives the test, and (unit tests) nothing of ours blocks the
    loop.
    """
    if not inspect.iscoroutinefunction(getattr(request.node, "obj", None)):
        yield
        return
    request.getfixturevalue("_no_task_left")
    if _may_block(request.node):
        yield
        return
    guard = BlockBuster("runtime")
    # The kernel answers for a cgroup's files from memory, so reading them waits for no disk.
    cgroup_readers = {"count_cpus", "find_memory_limits"}
    guard.functions["io.TextIOWrapper.read"].can_block_in("processes/cgroups.py", cgroup_readers)
    # A job's folder holds its unix sockets, so it is local, and listing it waits for no server.
    guard.functions["os.listdir"].can_block_in("processes/jobdir.py", "remove_job_dir")
    # At its first large message, pyzmq starts a thread and waits until that runs.
    guard.functions["threading.Lock.acquire"].can_block_in("zmq/utils/garbage.py", "start")
    # The thread that frees memory for a loop is started in the same way.
    guard.functions["threading.Lock.acquire"].can_block_in("freeing.py", "free_off_loop")
    # A plain function may wait for a future on a loop's thread, and `cancel` briefly does so too.
    guard.functions["threading.Lock.acquire"].can_block_in("concurrency/wakeup.py", "wait")
    guard.activate()
    try:
        yield
    finally:
        guard.deactivate()


@pytest.fixture
async def _no_task_left() -> AsyncIterator[None]:
    before = asyncio.all_tasks()
    yield
    for _ in range(10):
        left = {t for t in asyncio.all_tasks() - before if t is not asyncio.current_task()}
        if not left:
            return
        await asyncio.sleep(0)
    names = sorted(f"{t.get_name()} ({t.get_coro()})" for t in left)
    pytest.fail(f"the test left tasks running: {names}")


def _may_block(node: pytest.Item) -> bool:
    if node.get_closest_marker("may_block") is not None:
        return True
    return starts_processes(node)


def _lasts(thread: threading.Thread) -> bool:
    return type(thread).__module__ in _LASTING_THREADS


def _still_there(left: dict[str, Callable[[], set[str]]]) -> dict[str, list[str]]:
    """What of `left` has not gone away after the grace period."""
    until = time.monotonic() + _GRACE_S
    while True:
        found = {what: sorted(names) for what, look in left.items() if (names := look())}
        if not found or time.monotonic() > until:
            return found
        time.sleep(0.02)


def _sockets() -> set[str]:
    """The sockets that this process holds open, as the kernel names them ("socket:[1234]")."""
    found = set()
    for fd in os.listdir("/proc/self/fd"):
        try:
            name = os.readlink(f"/proc/self/fd/{fd}")
        except OSError:
            continue
        if name.startswith("socket:"):
            found.add(name)
    return found


def _children(*, besides: frozenset[int]) -> set[str]:
    """Our living children and theirs but for those with pids of before, as they print.

    Only what is new is looked at: to read of all processes whose children they are takes longer
    than most tests.
    """
    new = {pid: process for pid in all_pids() if pid not in besides and (process := look_at(pid))}
    return {str(p) for p in new.values() if _is_ours(p, new) and not _is_helper(p)}


def _is_ours(process: Process | None, new: Mapping[int, Process]) -> bool:
    while process is not None:
        if process.parent == os.getpid():
            return True
        process = new.get(process.parent) or look_at(process.parent)
    return False


def _is_helper(process: Process) -> bool:
    return any(helper in process.command for helper in _HELPERS)


def _runtime_entries(base: Path) -> set[str]:
    return {*glob.glob("*", root_dir=base), *glob.glob("*/*", root_dir=base)}
