"""Ranks that meet at a real store of torch: keys of earlier rounds, ports that are taken."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import threading
import time
import zlib
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any

import pytest

from runtime.base.concurrency.loop_thread import LoopThread
from runtime.errors import ConfigError, RendezvousError
from runtime.plan.job_key import SAME_KEY_ADVICE
from runtime.worker.adopted import store_key
from runtime.worker.store_rendezvous import StoreRendezvous
from runtime.worker.torchrun_env import ExternalRank, StoreLocation

HOST = "127.0.0.1"


def _serve(port: int = 0) -> Any:
    import torch.distributed as dist

    return dist.TCPStore(HOST, port, is_master=True, wait_for_workers=False)


class Served:
    """A store as torchrun's agents serve it: it lives longer than the ranks."""

    def __init__(self) -> None:
        self.stores = [_serve()]
        self.port: int = self.stores[0].port


@pytest.fixture
def served() -> Iterator[Served]:
    served = Served()
    yield served
    served.stores.clear()  # it ends with the last that knows it


@pytest.fixture(autouse=True)
def _own_home(tmp_path, monkeypatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))


def outer(rank: int, place: StoreLocation, size: int = 2) -> ExternalRank:
    return ExternalRank("torchrun", "run", rank, size, rank, rank, place, node="0")


def meet(
    place: StoreLocation, ranks: dict[int, str], size: int = 2, timeout: float = 10.0
) -> list[Any]:
    """What each rank is given; each says a word. Errors stand in the list."""

    def one(rank: int, word: str) -> Any:
        try:
            rendezvous = StoreRendezvous(outer(rank, place, size), timeout)
            return [record["word"] for record in rendezvous.gather({"word": word})], rendezvous
        except RendezvousError as error:
            return str(error), error.missing

    with ThreadPoolExecutor(len(ranks)) as pool:
        return [done[0] for done in pool.map(one, ranks.keys(), ranks.values())]


def test_what_an_earlier_round_has_left_in_the_store_is_never_read(served: Served) -> None:
    place = StoreLocation((HOST,), (served.port,), is_served=True)
    assert meet(place, {0: "a", 1: "b"}) == [["a", "b"]] * 2
    assert meet(place, {0: "c", 1: "d"}) == [["c", "d"]] * 2
    # Of a round of three, rank 2 died before the others came: its record stands there.
    meet(place, {0: "x", 1: "y", 2: "dead"}, size=3)
    said = meet(place, {0: "e", 1: "f"}, size=3, timeout=0.5)
    assert said == [said[0]] * 2
    assert said[0].startswith("rank 2 has not called runtime.init() within 0.5 s (all 3 ranks")
    assert meet(place, {1: "h", 2: "i", 0: "g"}, size=3) == [["g", "h", "i"]] * 3


def test_ranks_that_rank_0_does_not_call_say_so(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("runtime.worker.store_rendezvous._WAIT_PAST_DEADLINE_S", 0.2)
    # Let a slow connection finish. One that is given up keeps trying, also during later tests.
    monkeypatch.setattr("runtime.worker.store_rendezvous._MIN_ATTEMPT_TIMEOUT_S", 30.0)
    place = StoreLocation((HOST,), (served.port,), is_served=True)
    (said,) = meet(place, {1: "b"}, timeout=0.3)
    assert said == "rank 0 has not called runtime.init() within 0.3 s"


def test_a_rank_whose_time_ends_before_that_of_rank_0_names_the_missing_rank(served):
    place = StoreLocation((HOST,), (served.port,), is_served=True)
    with ThreadPoolExecutor(1) as pool:
        rank_0 = pool.submit(meet, place, {0: "a"}, size=3, timeout=60)
        (said,) = meet(place, {1: "b"}, size=3, timeout=1)
        meet(place, {2: "c"}, size=3)  # This lets rank 0 end.
        assert rank_0.result() == [["a", "b", "c"]]
    assert said.startswith("rank 2 has not called runtime.init() within 1 s")


def test_the_store_is_found_at_whichever_address_leads_to_it(served: Served) -> None:
    place = StoreLocation((*["no..name"] * 10, HOST), (served.port,), is_served=True)
    assert meet(place, {0: "a", 1: "b"}) == [["a", "b"]] * 2


def test_a_port_that_another_job_has_is_passed_over(served: Served) -> None:
    free = _serve()
    place = StoreLocation((HOST,), (served.port, free.port))
    del free
    assert meet(place, {0: "a", 1: "b"}) == [["a", "b"]] * 2


def find_free_port() -> int:
    with socket.create_server((HOST, 0)) as listener:
        return listener.getsockname()[1]


def test_a_rank_with_another_key_is_refused_at_once_and_all_say_what_to_set(monkeypatch) -> None:
    monkeypatch.setattr(store_key, "find_shared_key", lambda me: "other" if me.rank == 2 else "k")
    place = StoreLocation((HOST,), (find_free_port(),))
    with ThreadPoolExecutor(3) as pool:
        ranks = list(pool.map(lambda n: StoreRendezvous(outer(n, place, 3), 600.0), range(3)))
        gatherings = [pool.submit(rank.gather, {}) for rank in ranks]
    zero, one, two = (str(gathering.exception()) for gathering in gatherings)
    assert zero == one == f"rank 2 has another key than rank 0. {SAME_KEY_ADVICE}"
    assert two.startswith("rank 2 was refused")
    assert two.endswith(SAME_KEY_ADVICE)


@pytest.mark.parametrize("is_local", [False, True])
def test_a_value_that_a_stranger_writes_or_copies_is_refused(is_local, tmp_path) -> None:
    import torch.distributed as dist

    port = find_free_port()
    zero = StoreRendezvous(outer(0, StoreLocation((HOST,), (port,), is_local=is_local), 1), 10.0)
    zero.gather({})
    zero.put("real", "value")
    stranger = dist.TCPStore(HOST, port)
    prefix = f"runtime/run/{zero._round_token}/"
    stranger.set(prefix + "written", zlib.compress(b'"/tmp/strangers-folder"'))
    stranger.set(prefix + "copied", stranger.get(prefix + "real"))
    assert zero.get("real", "") == "value"
    for name in ("written", "copied"):
        with pytest.raises(RendezvousError, match="signed with another key"):
            zero.get(name, "")
    assert (tmp_path / ".runtime" / "job.key").exists() != is_local


def test_ranks_of_one_host_need_no_home_and_leave_no_key(served: Served, monkeypatch) -> None:
    monkeypatch.setenv("HOME", "/proc/no-home")
    place = StoreLocation((HOST,), (served.port, find_free_port()), is_local=True)
    assert meet(place, {1: "b", 0: "a"}) == [["a", "b"]] * 2
    with pytest.raises(FileNotFoundError):
        store_key.read_local_key(outer(1, place))


def test_ranks_of_several_hosts_without_a_home_are_told_what_to_set(monkeypatch) -> None:
    monkeypatch.setenv("HOME", "/proc/no-home")
    place = StoreLocation((HOST,), (find_free_port(),))
    with pytest.raises(ConfigError, match="RUNTIME_JOB_KEY"):
        meet(place, {0: "a", 1: "b"})
    monkeypatch.setenv("RUNTIME_JOB_KEY", "k")
    assert meet(place, {0: "a", 1: "b"}) == [["a", "b"]] * 2


def test_where_no_port_is_left_rank_0_names_it(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("runtime.worker.store_rendezvous._WAIT_PAST_DEADLINE_S", 0.2)
    zero, one = meet(StoreLocation((HOST,), (served.port,)), {0: "a", 1: "b"}, timeout=0.3)
    assert "rank 0 cannot serve a store" in zero
    assert str(served.port) in zero
    why = "the process that answers there is not this job's TCPStore"
    assert one.startswith(
        f"rank 0 does not serve a store at {HOST}, port {served.port}, within 0.3 s: {why}"
    )


@pytest.mark.parametrize("host", ["192.0.2.1", "no..name", HOST])
def test_rank_0_says_when_the_others_look_for_it_on_another_host(
    host: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Rank 0 sends nothing to that host."""
    monkeypatch.setattr("runtime.worker.store_rendezvous._PROBE_TIMEOUT_S", 10.0)
    (said,) = meet(StoreLocation((host,), (0,)), {0: "a"}, timeout=0.1)
    assert f"the others look for it at {host}" in said
    assert (f"not this host: set MASTER_ADDR={socket.gethostname()}" in said) == (host != HOST)


def test_a_name_server_that_hangs_is_given_up(monkeypatch: pytest.MonkeyPatch) -> None:
    over = threading.Event()
    monkeypatch.setattr("socket.getaddrinfo", lambda *_: over.wait() and [])
    monkeypatch.setattr("runtime.worker.store_rendezvous._MIN_ATTEMPT_TIMEOUT_S", 0.1)
    (said,) = meet(StoreLocation((HOST,), (1,), is_served=True), {0: "a"}, timeout=0.1)
    over.set()
    assert "the name server does not answer" in said


def test_who_serves_the_store_stays_until_all_have_read_it() -> None:
    free = _serve()
    place = StoreLocation((HOST,), (free.port,))
    del free
    with ThreadPoolExecutor(2) as pool:
        begun = [pool.submit(StoreRendezvous, outer(rank, place), 10.0) for rank in (0, 1)]
        zero, one = (future.result() for future in begun)
        list(pool.map(lambda rendezvous: rendezvous.gather({}), (zero, one)))
        zero.finish()
        lingers = pool.submit(zero.wait_for_readers)
        time.sleep(0.1)
        assert not lingers.done()
        one.finish()
        began = time.monotonic()
        lingers.result()
        assert time.monotonic() - began < 5


def interrupted(seconds: float, work: Callable[[], object]) -> None:
    """Ctrl-C ends it, promptly."""
    timer = threading.Timer(seconds, os.kill, (os.getpid(), signal.SIGINT))
    timer.start()
    began = time.monotonic()
    with pytest.raises(KeyboardInterrupt):
        work()
    assert time.monotonic() - began < 10
    timer.join()


def test_a_signal_ends_every_wait(served: Served) -> None:
    place = StoreLocation((HOST,), (served.port,), is_served=True)
    interrupted(0.5, lambda: StoreRendezvous(outer(0, place), 60.0).gather({}))
    interrupted(0.5, lambda: StoreRendezvous(outer(1, place), 60.0).gather({}))
    free = _serve()
    nobody = StoreLocation((HOST,), (free.port,))
    del free
    interrupted(0.5, lambda: StoreRendezvous(outer(1, nobody), 60.0))


def test_a_store_that_says_nothing_any_more_is_given_up(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As after a power loss: torch itself would wait for ever."""
    monkeypatch.setattr("runtime.worker.store_rendezvous._WAIT_PAST_DEADLINE_S", 0.1)
    rendezvous = StoreRendezvous(
        outer(1, StoreLocation((HOST,), (served.port,), is_served=True)), 0.3
    )
    answers = threading.Event()

    class Mute:
        port = served.port

        def check(self, keys: list[str]) -> bool:
            return answers.wait()

    rendezvous._store = Mute()
    with pytest.raises(RendezvousError, match=rf"at {HOST}:{served.port} was lost: no answer"):
        rendezvous.get("x", "nobody has put it")
    answers.set()


def test_what_interrupts_the_caller_ends_a_loop_thread() -> None:
    ended = threading.Event()

    async def work() -> None:
        try:
            await asyncio.sleep(60)
        finally:
            await asyncio.sleep(0.01)  # as who waits for the end of a process
            ended.set()

    interrupted(0.1, lambda: LoopThread(work(), "test").result())
    assert ended.is_set()


def test_a_pause_of_the_job_does_not_use_up_the_timeout(served: Served, monkeypatch) -> None:
    place = StoreLocation((HOST,), (served.port,), is_served=True)
    rendezvous = StoreRendezvous(outer(1, place), 60)
    an_hour_later = SimpleNamespace(monotonic=lambda: time.monotonic() + 3600)
    monkeypatch.setattr("runtime.worker.store_rendezvous.time", an_hour_later)
    assert rendezvous.get_nowait("records", "nobody has come") is None
