"""What decides whether workers may share a zygote, and whether a process may be forked."""

from __future__ import annotations

import os
import socket
import threading

import pytest

from runtime.processes import child, starter, tunables, zygote


def order(**env: str) -> child.ChildSpec:
    return child.ChildSpec("m:f", b"", env, "/", 1)


def test_a_zygote_sees_what_its_workers_have_in_common_but_not_who_they_are() -> None:
    orders = [order(RANK="0", A="1", B="2"), order(RANK="1", A="1", B="3")]
    assert starter._find_common_env(orders) == {"A": "1"}
    assert starter._find_common_env(orders[:1]) == {"A": "1", "B": "2"}


def test_variables_that_every_worker_follows_itself_do_not_part_zygotes() -> None:
    env = {"PYTHONUNBUFFERED": "1", "PYTHONPATH": "x", "OMP_NUM_THREADS": "2", "HOME": "/"}
    assert starter._select_env_vars(env, tunables.READ_AT_START) == (("PYTHONPATH", "x"),)
    found = dict(starter._select_env_vars(env, starter._ENV_PREFIXES_READ_AT_IMPORT))
    assert found == {"PYTHONPATH": "x", "OMP_NUM_THREADS": "2"}


def test_an_order_comes_back_from_its_descriptor() -> None:
    given = child.ChildSpec("m:f", b"\x00" * 300_000, {"A": "ä"}, "/", 1, ("torch",), "w-0")
    fd = child.pack_spec(given)
    assert child.read_spec(fd) == given
    with pytest.raises(OSError, match="Bad file"):
        os.fstat(fd)


def test_variables_count_as_read_if_they_are_asked_for_by_name() -> None:
    with zygote._record_read_variables() as names:
        os.getenv("ABSENT")
        assert "ALSO_ABSENT" not in os.environ
        assert dict(os.environ) == dict(os.environ.items()) == os.environ.copy()
        assert os.environ["PATH"]
    os.getenv("LATER")
    assert names == {"ABSENT", "ALSO_ABSENT", "PATH"}


def test_a_python_thread_makes_a_process_unsafe_and_is_named() -> None:
    done = threading.Event()
    thread = threading.Thread(target=done.wait, name="mine")
    thread.start()
    reason = zygote.find_fork_hazard(set())
    done.set()
    thread.join()
    assert reason is not None
    assert "mine" in reason


def test_a_socket_of_somebody_else_makes_a_process_unsafe() -> None:
    known = {int(name) for name in os.listdir("/proc/self/fd")}
    ours, theirs = socket.socketpair()
    with ours, theirs:
        assert zygote._find_unsafe_descriptor({*known, ours.fileno(), theirs.fileno()}) is None
        reason = zygote._find_unsafe_descriptor({*known, ours.fileno()})
        assert reason == f"a socket is open (descriptor {theirs.fileno()})"
