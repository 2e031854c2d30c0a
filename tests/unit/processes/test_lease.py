"""The lease of a host: when it holds a change of checkpoints back, and when it does not."""

import time
from concurrent.futures import ThreadPoolExecutor, wait

import pytest

from runtime.processes import lease
from runtime.storage.paths import open_store
from runtime.storage.store import StoreAddress, put


@pytest.mark.parametrize("then", ["renewed", "removed with the job"])
def test_a_folder_is_not_changed_while_the_lease_has_run_out(tmp_path, then):
    path = lease.locate(str(tmp_path))
    store = open_store(StoreAddress(str(tmp_path), lease_path=path)).open_subfolder("saves")
    store.create()
    put(store, "replaced", [b"old"])  # There is no lease yet.
    lease.renew(path, lease.read_clock() + 600)
    put(store, "removed", [b"old"])

    lease.renew(path, lease.read_clock())
    with ThreadPoolExecutor(2) as threads:
        changes = [
            threads.submit(put, store, "replaced", [b"new"]),
            threads.submit(store.remove, "removed"),
        ]
        wait(changes, timeout=0.2)
        meanwhile = {name: store.read(name) for name in store.list_files()}
        if then == "renewed":
            lease.renew(path, lease.read_clock() + 600)
        else:
            (tmp_path / "lease").unlink()
    assert meanwhile == {"removed": b"old", "replaced": b"old"}
    assert {name: store.read(name) for name in store.list_files()} == {"replaced": b"new"}


def test_a_host_that_was_suspended_has_lost_its_lease(tmp_path, monkeypatch):
    path = lease.locate(str(tmp_path))
    lease.renew(path, lease.read_clock() + 600)
    assert not lease._has_expired(path)

    read_clock = time.clock_gettime

    def read_clock_after_suspension(clock):
        # Of Linux's clocks that cannot be set, only this one counts a suspension.
        return read_clock(clock) + (3600 if clock == time.CLOCK_BOOTTIME else 0)

    monkeypatch.setattr(time, "clock_gettime", read_clock_after_suspension)
    assert lease._has_expired(path)
