"""Checks code from files that workers cannot import, and a script's code in a worker's pools."""

import functools
import importlib
import importlib.util
import multiprocessing
import sys
import threading
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import pytest

import runtime
from runtime import VirtualCluster, WorkerGroup

REWARD_FILE = """
BONUS = {}

class Grader:
    def __call__(self, text):
        return reward(text)

def reward(text):
    return len(text) + BONUS
"""

SCALE = 1
PREFIX = None
HANDLE = None


def load_file(file, name):
    spec = importlib.util.spec_from_file_location(name, file)
    module = importlib.util.module_from_spec(spec)
    sys.modules[name] = module
    spec.loader.exec_module(module)
    return module


def write_and_load(bonus):
    file = Path(f"reward-{bonus}.py").absolute()
    file.write_text(REWARD_FILE.format(bonus))
    return load_file(file, "custom_reward")


@dataclass
class Score:
    value: int


def reward(text):
    return Score(len(text) * SCALE)


class Reward:
    def __call__(self, text):
        return reward(text)


def set_prefix():
    global PREFIX
    PREFIX = "child"


def read_prefix(_):
    return PREFIX, SCALE


def uses_handle(_):
    return HANDLE is not None


class Worker:
    def __init__(self, grader):
        global HANDLE
        HANDLE = threading.Lock()
        self.grader = grader
        self.pools = {}

    def do(self, work, *args):
        return work(*args)

    def grade(self, text):
        return self.grader(text), FIRST.reward(text)

    def map_in_new_pool(self, function):
        with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as pool:
            return [pool.submit(each, "abc").result() for each in (function, reward)]

    def open_pools(self):
        for method in ("fork", "spawn"):
            context = multiprocessing.get_context(method)
            self.pools[method] = ProcessPoolExecutor(1, context, initializer=set_prefix)
            self.pools[method].submit(int).result()

    def map_in_old_pools(self, function):
        return [pool.submit(function, "abc").result() for pool in self.pools.values()]

    def map_in_old_fork(self, function):
        return self.pools["fork"].submit(function, "abc").result()

    def close_pools(self):
        for pool in self.pools.values():
            pool.shutdown()


def check_files():
    assert group.run_rank_0("grade", "abc") == (4, 4)
    for bonus in (10, 20):
        module = write_and_load(bonus)
        assert do(module.reward, "abc") == 3 + bonus
        assert do(module.Grader(), "abc") == 3 + bonus
        module.BONUS = 0
        assert do(module.Grader(), "abc") == 3
        assert do(lambda loaded: loaded.reward("abc"), module) == 3
    assert type(do(module.Grader)) is module.Grader

    # A worker that has loaded the same file keeps its own class.
    module = write_and_load(30)
    do(lambda file: load_file(file, "custom_reward") and None, module.__file__)
    assert do(lambda it: type(it) is sys.modules["custom_reward"].Grader, module.Grader())


def check_late_folder():
    package = Path("cache/remote_code").absolute()
    package.mkdir(parents=True)
    sys.path.append(str(package.parent))
    (package / "__init__.py").touch()
    (package / "sizes.py").write_text("HIDDEN = 8")
    for name in ("first", "second", "lost"):
        (package / f"{name}.py").write_text(
            "class Config:\n"
            "    def size(self):\n"
            "        from .sizes import HIDDEN\n"
            "        return HIDDEN\n"
        )
        importlib.invalidate_caches()
        config = importlib.import_module(f"remote_code.{name}").Config()
        if name != "lost":
            assert group.run_rank_0("do", config.size) == 8
            assert type(do(type(config))) is type(config)
    runtime.kv.put("seen", config)
    (package / "lost.py").unlink()
    with pytest.raises(
        runtime.RuntimeFault, match=r"remote_code\.lost\.Config.* cannot be imported"
    ):
        do(config.size)


def check_pools():
    global SCALE
    for SCALE in (1, 1, 2):
        assert group.run_rank_0("map_in_new_pool", reward) == [Score(3 * SCALE), Score(3)]
    assert group.run_rank_0("map_in_new_pool", uses_handle)[0], "a fork has the worker's globals"
    group.run_rank_0("open_pools")
    from_file = write_and_load(40).reward
    for SCALE in (3, 4):
        for function in (reward, Reward(), lambda text: reward(text)):
            assert group.run_rank_0("map_in_old_pools", function) == [Score(3 * SCALE)] * 2
        assert group.run_rank_0("map_in_old_pools", read_prefix) == [("child", SCALE)] * 2
        assert group.run_rank_0("map_in_old_pools", from_file) == [43, 43]
    assert group.run_rank_0("map_in_old_fork", uses_handle), "it goes by name, with a warning"
    group.run_rank_0("close_pools")


FIRST = write_and_load(1)
with VirtualCluster([1]) as cluster:
    group = WorkerGroup(cluster, runtime.WorkerBuilder(Worker, FIRST.Grader()))
    do = functools.partial(group.run_rank_0, "do")
    check_files()
    check_late_folder()
    check_pools()
