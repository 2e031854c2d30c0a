"""Let the ranks of a torchrun, srun or mpirun job find each other at torch's key-value store.

A store can outlive the ranks that use it: torchrun's survives restarts. So a key may have been
written by a process that is long dead. And a restart has no number that all ranks know, since
torchrun counts on each node by itself. Each *round* therefore finds out who is alive:

1. Each rank writes its record, with a random token, to `rank/<rank>`.
2. Rank 0 answers each token that it finds by writing its own to `called/<token>`. The token of
   rank 0 is the name of the round.
3. A rank that is alive reads that, and confirms at `<round>/here/<signature of its token>`.
4. Rank 0 writes all confirmed records to `<round>/records`. Until then, it lists the ranks that
   have not confirmed at `<round>/missing`.

All later keys begin with the name of the round. Anybody who reaches the store can read and write
it. So only public keys and addresses go through it, and each value is signed together with its name
(`adopted/store_key.py`). The tokens make a value that is copied from an earlier job useless.
"""

from __future__ import annotations

import hmac
import importlib
import json
import secrets
import socket
import time
import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from datetime import timedelta
from itertools import cycle, islice, product
from typing import Any

from runtime.base.awake_clock import AwakeClock
from runtime.base.concurrency.threads import run_with_timeout
from runtime.errors import RendezvousError
from runtime.plan.job_key import SAME_KEY_ADVICE, sign
from runtime.worker.adopted import store_key
from runtime.worker.process_group import serve_store
from runtime.worker.torchrun_env import ExternalRank, StoreLocation

_THREAD_NAME = "runtime-store"
_FIRST_POLL_INTERVAL_S = 0.02
_MAX_POLL_INTERVAL_S = 0.25
_RANKS_AT_FULL_POLL_RATE = 1024
"""More ranks poll less often, or rank 0's requests would queue behind theirs at the store."""
_MAX_POLL_SLOWDOWN = 8
"""This keeps the time between two polls below `_WAIT_PAST_DEADLINE_S`."""
_CLOCK_INTERVAL_S = 1.0
"""Every wait reads the clock this often: polls, and calls of `run_with_timeout`."""
_PROBE_TIMEOUT_S = 1.0
_CONNECT_TIMEOUT_S = 20.0
"""It is long because torch looks up the names of addresses, and the resolver may not answer."""
_MIN_ATTEMPT_TIMEOUT_S = 3.0
"""How long an attempt to connect may take, even when the deadline is near."""
_WAIT_PAST_DEADLINE_S = 3.0
"""How long past a deadline a rank waits: for rank 0 to say who is missing, or for the store."""
_MAX_ITEMS_IN_MESSAGE = 16
"""How many ranks, hosts or ports a message lists."""
_FALLBACK_HOSTS_PER_SEARCH_PASS = 4


class StoreRendezvous:
    """Lets one rank meet the other ranks and exchange values with them through a torch `TCPStore`.

    A signal or the timeout ends every wait. It raises `ConfigError` if this rank has no key, and
    otherwise `RendezvousError`.
    """

    def __init__(self, me: ExternalRank, timeout: float) -> None:
        """Serve the store, or wait until rank 0 or torchrun does and connect to it."""
        _import_distributed()  # This may take seconds, which must not count towards the timeout.
        self._own_rank = me
        self._timeout = timeout
        self._clock = AwakeClock(_CLOCK_INTERVAL_S)
        self._deadline = self._read_clock() + timeout
        if me.rank != 0:
            self._deadline += _WAIT_PAST_DEADLINE_S
        self._key_prefix = f"runtime/{me.run_id}/"
        self._marker_key = self._key_prefix + me.launcher
        """A key that only a store of this very job has."""
        self._round_token = ""
        self.poll_slowdown = min(1 + me.world_size // _RANKS_AT_FULL_POLL_RATE, _MAX_POLL_SLOWDOWN)

        self.own_address = me.store.hosts[0]
        """This host's address on its route to the store. The rank that serves it has no route."""
        self.store_address = me.store.hosts[0]
        self._is_server = me.rank == 0 and not me.store.is_served
        self._signing_key = "" if me.store.is_local else store_key.find_shared_key(me)
        self._store = self._serve_store() if self._is_server else self._connect_to_store()

    # -- the round ----------------------------------------------------------------------------

    @property
    def round_id(self) -> str:
        """Return a short random text that all ranks of this round have, once they have gathered."""
        return self._round_token[:8]

    def gather(self, own_record: dict[str, Any]) -> list[dict[str, Any]]:
        """Publish this rank's record, and return the records of all ranks, in their order."""
        token = secrets.token_hex(8)
        record = json.dumps({**own_record, "token": token})
        self._write_key(f"rank/{self._own_rank.rank}", record.encode())
        if self._own_rank.rank == 0:
            self._round_token = token
            try:
                self._collect_rank_records(own_record)
            finally:
                if self._own_rank.store.is_local:
                    store_key.remove_local_key(self._own_rank)
        else:
            problem = "rank 0 has not called runtime.init()"
            if not self._own_rank.store.is_served:
                # Check the key only now. Rank 0 then finds our record, and can tell its user too.
                self._read_key(self._own_rank.launcher, problem)
            answer = self._poll_until_result(lambda: self._read_key(f"called/{token}", problem))
            self._round_token = answer.decode()
            self._call_store(self._store.set, self._name_confirmation(token), "")
        return self._wait_for_records()

    def _name_confirmation(self, token: str) -> str:
        """Return the key by which a rank confirms. It needs no value, since nobody can guess it."""
        signature = sign(self._signing_key, f"{self._round_token}/{token}".encode())
        return f"{self._key_prefix}{self._round_token}/here/{signature.decode()}"

    def _wait_for_records(self) -> list[dict[str, Any]]:
        """Return the records of all ranks, or raise an error that names the missing ranks."""
        problem = "rank 0 has not gathered all ranks"
        try:
            records: list[dict[str, Any]] = self.get("records", problem)
            return records
        except RendezvousError as error:
            if error.missing or not self._is_past_deadline():
                raise
        # Name the ranks that rank 0 still waits for. It has begun to wait later than this rank, and
        # the launcher may end it as soon as this one fails.
        missing = self.get("missing", problem)
        raise RendezvousError(self._describe_missing_ranks(missing), _name_ranks(missing))

    def put(self, name: str, value: Any) -> None:
        """Publish a JSON value to the other ranks of this round."""
        # Compress the value, since every rank reads the records of all, which are much alike.
        self._write_key(f"{self._round_token}/{name}", zlib.compress(json.dumps(value).encode()))

    def put_error(self, name: str, text: str, missing: Sequence[str] = ()) -> None:
        """Make the ranks that `get` this name raise `RendezvousError(text, missing)`."""
        self.put(name, {"error": text, "missing": missing})

    def get(self, name: str, problem: str) -> Any:
        """Wait for a value and return it. `problem` says what is wrong if nobody puts one."""
        return self._poll_until_result(lambda: self.get_nowait(name, problem))

    def get_nowait(self, name: str, problem: str) -> Any:
        """Return a value as `get` does, or None if it is not there yet."""
        compressed = self._read_key(f"{self._round_token}/{name}", problem)
        if compressed is None:
            return None
        value = json.loads(zlib.decompress(compressed))
        if isinstance(value, dict) and "error" in value:
            raise RendezvousError(value["error"], value["missing"])
        return value

    def finish(self) -> None:
        """Tell the rank that serves the store that this one needs it no longer."""
        self._add_to_finished_rank_count(1)

    def wait_for_readers(self) -> None:
        """Wait a few seconds at most for all ranks to `finish`, if the store ends with this one."""
        if not self._is_server:
            return
        self._deadline = self._read_clock() + _WAIT_PAST_DEADLINE_S
        with suppress(RendezvousError):
            while (
                self._add_to_finished_rank_count(0) < self._own_rank.world_size
                and not self._is_past_deadline()
            ):
                time.sleep(_FIRST_POLL_INTERVAL_S)

    def _add_to_finished_rank_count(self, count: int) -> int:
        """Add to the number of ranks that have finished, and return the sum."""
        key = f"{self._key_prefix}{self._round_token}/finished"
        total: int = self._call_store(self._store.add, key, count)
        return total

    # -- in rank 0 ----------------------------------------------------------------------------

    def _collect_rank_records(self, own_record: dict[str, Any]) -> None:
        """Wait until all ranks have confirmed, and publish their records or the missing ranks."""
        all_ranks = range(self._own_rank.world_size)
        records = {0: own_record}
        answered_tokens: set[str] = set()
        refused_ranks: set[int] = set()

        def check_once() -> list[int] | None:
            was_late = self._is_past_deadline()
            count_before = len(records)
            self._call_store(self._poll_missing_ranks, records, answered_tokens, refused_ranks)
            missing = [rank for rank in all_ranks if rank not in records]
            if was_late or refused_ranks.issuperset(missing):
                return missing
            if len(records) > count_before:
                self.put("missing", missing)
            return None

        missing = self._poll_until_result(check_once)
        refused = sorted(refused_ranks.intersection(missing))
        if refused:
            text = f"{_name_subject(refused)} another key than rank 0. {SAME_KEY_ADVICE}"
            self.put_error("records", text, _name_ranks(missing))
        elif missing:
            self.put_error("records", self._describe_missing_ranks(missing), _name_ranks(missing))
        else:
            self.put("records", [records[rank] for rank in all_ranks])

    def _poll_missing_ranks(
        self, records: dict[int, dict[str, Any]], answered_tokens: set[str], refused: set[int]
    ) -> None:
        """Look once for each rank that is not in `records`. Answer the token that it has published,
        and add its record once it has confirmed that answer. Add a rank with another key to
        `refused`.
        """
        for rank in range(self._own_rank.world_size):
            key = f"{self._key_prefix}rank/{rank}"
            if rank in records or not self._store.check([key]):
                continue
            value = self._verify(key, self._store.get(key))
            if value is None:
                refused.add(rank)
                continue
            refused.discard(rank)
            record = json.loads(value)
            token = record.pop("token")
            if token not in answered_tokens:
                answered_tokens.add(token)
                answer_key = f"{self._key_prefix}called/{token}"
                self._store.set(answer_key, self._sign(answer_key, self._round_token.encode()))
            if self._store.check([self._name_confirmation(token)]):
                records[rank] = record

    def _describe_missing_ranks(self, missing: list[int]) -> str:
        """Describe which ranks have not come, and where they may be looking instead."""
        text = (
            f"{_name_subject(missing)} not called runtime.init() within {self._timeout:g} s "
            f"(all {self._own_rank.world_size} ranks of {self._own_rank.launcher} "
            f"job {self._own_rank.run_id} must)"
        )
        if self._is_server and not self._own_rank.store.is_local:
            text += _describe_rank_0_host(self._own_rank.store.hosts)
        return text

    # -- the store ----------------------------------------------------------------------------

    def _read_clock(self) -> float:
        """Return the time without the pauses of the job, which must not use up the timeout."""
        return self._clock.tick(time.monotonic())

    def _is_past_deadline(self) -> bool:
        return self._read_clock() > self._deadline

    def _run_with_timeout[T](self, timeout: float, function: Callable[..., T], *args: Any) -> T:
        """Run `function` on a thread. The clock ticks meanwhile, so that the wait is no pause."""
        return run_with_timeout(_THREAD_NAME, timeout, function, *args, read_time=self._read_clock)

    def _poll_until_result[T](self, check: Callable[[], T | None]) -> T:
        """Call `check` until it returns something other than None, and return that.

        torch's own waits would handle no signals, and would write to stderr at each timeout.
        """
        pause_s = _FIRST_POLL_INTERVAL_S
        while (result := check()) is None:
            time.sleep(pause_s * self.poll_slowdown)
            pause_s = min(_MAX_POLL_INTERVAL_S, pause_s * 1.2)
        return result

    def _sign(self, key: str, value: bytes) -> bytes:
        """Return what is stored for a value. Its signature holds for this key of the store only."""
        signature = sign(self._signing_key, key.encode() + b"\0" + value)
        return signature + b" " + value

    def _verify(self, key: str, stored: bytes) -> bytes | None:
        """Return the value that `_sign` has signed, or None if the signature is not ours."""
        _, _, value = stored.partition(b" ")
        return value if hmac.compare_digest(stored, self._sign(key, value)) else None

    def _write_key(self, name: str, value: bytes) -> None:
        key = self._key_prefix + name
        self._call_store(self._store.set, key, self._sign(key, value))

    def _read_key(self, name: str, problem: str) -> bytes | None:
        """Return the value of a key, or None. If it is missing after the deadline, raise."""
        was_late = self._is_past_deadline()
        key = self._key_prefix + name
        stored = self._call_store(self._get_if_present, key)
        if stored is None:
            if was_late:
                raise RendezvousError(f"{problem} within {self._timeout:g} s")
            return None
        value = self._verify(key, stored)
        if value is None:
            raise RendezvousError(
                f"rank {self._own_rank.rank} was refused, since the store at {self.store_address} "
                f"holds records that are signed with another key. {SAME_KEY_ADVICE}"
            )
        return value

    def _get_if_present(self, key: str) -> Any:
        return self._store.get(key) if self._store.check([key]) else None

    def _call_store[T](self, function: Callable[..., T], *args: Any) -> T:
        """Run an operation of the store on a thread, since torch would wait for ever if the store's
        host has lost power.
        """
        timeout = max(self._deadline - self._read_clock(), 0.0) + _WAIT_PAST_DEADLINE_S
        try:
            return self._run_with_timeout(timeout, function, *args)
        except (RuntimeError, TimeoutError) as error:
            location = f"{self.store_address}:{self._store.port}"
            reason = str(error) or "no answer"
            raise RendezvousError(
                f"the store of the job's ranks at {location} was lost: {reason}"
            ) from error

    def _run_opening_step[T](self, function: Callable[..., T], *args: Any) -> T:
        """Take one step of opening the store. Raises `TimeoutError` if it hangs."""
        time_left = max(self._deadline - self._read_clock(), _MIN_ATTEMPT_TIMEOUT_S)
        timeout = min(time_left, 2 * _CONNECT_TIMEOUT_S)
        return self._run_with_timeout(timeout, function, *args)

    def _serve_store(self) -> Any:
        """Serve the store at the first port that is free, and return it."""
        problem = ""
        for port in self._own_rank.store.ports:
            try:
                return self._run_opening_step(self._open_store_server, port)
            except TimeoutError:
                problem = f"torch did not open port {port} in time; is the name server slow?"
                break
            except (RuntimeError, OSError) as error:
                problem = str(error).partition("\n")[0]
        raise RendezvousError(f"rank 0 cannot serve a store for the job's ranks: {problem}")

    def _open_store_server(self, port: int) -> Any:
        """Serve a store at one port, and mark it as this job's."""
        location = self._own_rank.store
        if location.is_local:
            store = serve_store(location.hosts[0], port, timedelta(seconds=_CONNECT_TIMEOUT_S))
            self._signing_key = store_key.create_local_key(self._own_rank)
        else:
            # Listen on all addresses, since we cannot know at which of them the other hosts arrive.
            # The script's own `init_process_group` can share this server. torch uses the host only
            # to connect to it, and would keep trying a wrong MASTER_ADDR until it times out.
            store = _open_store("localhost", port, is_master=True, multi_tenant=True)
        store.set(self._marker_key, self._sign(self._marker_key, b""))
        return store

    def _connect_to_store(self) -> Any:
        """Return a client of the first store that belongs to this job."""
        location = self._own_rank.store
        problem = ""
        for host, port in _iterate_store_addresses(location):
            if problem and self._is_past_deadline():
                break
            try:
                self.own_address, self.store_address = self._run_opening_step(
                    _probe_route, host, port
                )
            except (OSError, UnicodeError) as error:
                problem = str(error) or "the name server does not answer"
                continue
            problem = "the process that answers there is not this job's TCPStore"
            with suppress(RuntimeError, OSError):
                store = self._run_opening_step(_open_store, self.store_address, port)
                if location.is_served or self._run_opening_step(store.check, [self._marker_key]):
                    if location.is_local:
                        self._signing_key = store_key.read_local_key(self._own_rank)
                    return store
        server = "torchrun" if location.is_served else "rank 0"
        advice = ". If it is on another host, set MASTER_ADDR to that host"
        raise RendezvousError(
            f"{server} does not serve a store at {_format_truncated_list(location.hosts)}, "
            f"port {_format_truncated_list(location.ports)}, "
            f"within {self._timeout:g} s: {problem}{'' if location.is_local else advice}"
        )


def _import_distributed() -> Any:
    """Import `torch.distributed`, without types: torch does not declare its stores."""
    return importlib.import_module("torch.distributed")


def _name_ranks(ranks: Sequence[int]) -> list[str]:
    return [f"rank {rank}" for rank in ranks]


def _name_subject(ranks: Sequence[int]) -> str:
    if len(ranks) == 1:
        return f"rank {ranks[0]} has"
    return f"ranks {_format_truncated_list(ranks)} have"


def _iterate_store_addresses(location: StoreLocation) -> Iterator[tuple[str, int]]:
    """Yield the hosts and ports to try, without end.

    Each pass has the first host, which is the likeliest, and only a few of the others, because
    thousands of ranks may be searching hundreds of hosts.
    """
    first_host, *other_hosts = location.hosts
    rotation = cycle(other_hosts)
    others_per_pass = min(len(other_hosts), _FALLBACK_HOSTS_PER_SEARCH_PASS)
    while True:
        hosts = [first_host, *islice(rotation, others_per_pass)]
        # Try all hosts for one port before the next port. Otherwise a host that never answers would
        # have to time out on all its ports before the next host is tried.
        for port, host in product(location.ports, hosts):
            yield host, port
        time.sleep(_MAX_POLL_INTERVAL_S)


def _probe_route(host: str, port: int) -> tuple[str, str]:
    """Open a test connection, and return its local and its remote address.

    Unlike torch, this fails at once and without output where nobody listens yet.
    """
    with socket.create_connection((host, port), _PROBE_TIMEOUT_S) as probe:
        return str(probe.getsockname()[0]), str(probe.getpeername()[0])


def _open_store(host: str, port: int, **options: bool) -> Any:
    timeout = timedelta(seconds=_CONNECT_TIMEOUT_S)
    distributed = _import_distributed()
    return distributed.TCPStore(host, port, timeout=timeout, wait_for_workers=False, **options)


def _describe_rank_0_host(hosts: Sequence[str]) -> str:
    """Describe where rank 0 is, and whether the other ranks look for it elsewhere.

    A foreign address is not refused at the start, since it may be forwarded to this host.
    """
    own_name = socket.gethostname()
    text = (
        f". Rank 0 is on {own_name}, and the others look for it at {_format_truncated_list(hosts)}"
    )
    with suppress(TimeoutError):
        if not run_with_timeout(_THREAD_NAME, _PROBE_TIMEOUT_S, any, map(_is_this_host, hosts)):
            text += f", which is not this host: set MASTER_ADDR={own_name}"
    return text


def _is_this_host(host: str) -> bool:
    """Return whether a socket can be bound to one of the addresses of `host`."""
    with suppress(OSError, UnicodeError):
        for family, kind, _, _, address in socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM):
            with suppress(OSError), socket.socket(family, kind) as probe:
                probe.bind(address)
                return True
    return False


def _format_truncated_list(items: Sequence[object]) -> str:
    """Join the first items with commas, for a message."""
    text = ", ".join(map(str, items[:_MAX_ITEMS_IN_MESSAGE]))
    if len(items) > _MAX_ITEMS_IN_MESSAGE:
        text += ", ..."
    return text
