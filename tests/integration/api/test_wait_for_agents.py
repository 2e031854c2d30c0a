"""How the ranks of `runtime.init()` wait for the agents of all hosts, at a real store of torch.

Each rank is a thread on a host of its own. Its agent is played; `test_embedding.py` has real ones.
"""

import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
import torch.distributed as dist

from runtime.errors import RuntimeFault
from runtime.worker import embedded, embedded_agent
from runtime.worker.embedded_plan import InitSettings
from runtime.worker.store_rendezvous import StoreRendezvous
from runtime.worker.torchrun_env import ExternalRank, StoreLocation

HOST = "127.0.0.1"


class RecordingStore:
    """Notes the keys that a rank asks for, each of them once, and the bytes that it reads."""

    def __init__(self, store):
        self._store = store
        self.keys = set()
        self.read_bytes = 0

    def __getattr__(self, name):
        return getattr(self._store, name)

    def check(self, keys):
        self.keys.update(keys)
        return self._store.check(keys)

    def get(self, key):
        value = self._store.get(key)
        self.read_bytes += len(value)
        return value


@pytest.fixture
def form_job(monkeypatch):
    this_thread = threading.local()
    monkeypatch.setattr(embedded, "socket", SimpleNamespace(gethostname=lambda: this_thread.host))
    monkeypatch.setattr(embedded, "_read_and_delete_spec", lambda path: path)
    real_start = embedded_agent.start_agent

    def form(size, failing=None, missing=None, timeouts=None, is_served=True, fault=RuntimeFault):
        """Return each rank's `RecordingStore`, or else its error."""
        all_have_started = threading.Barrier(size)

        async def start_or_fail(assignment, rendezvous):
            if assignment.node_rank == failing:
                raise fault("no port is free")

        def start_agent(assignment, rendezvous):
            if assignment.node_rank != missing:
                real_start(assignment, rendezvous)
            if timeouts:  # Count them from here, so that a slow machine cannot use them up.
                all_have_started.wait()
                rendezvous._deadline = rendezvous._read_clock() + timeouts[assignment.node_rank]

        def act_as_rank(rank):
            this_thread.host = f"h{rank}"
            me = ExternalRank("torchrun", "run", rank, size, 0, rank, location, node=str(rank))
            rendezvous = StoreRendezvous(me, 60.0)
            rendezvous._store = RecordingStore(rendezvous._store)
            try:
                embedded._form_job(me, InitSettings(60.0, "auto", None, None), rendezvous)
            except (OSError, RuntimeFault) as error:
                # End a store that the rank serves, as its exit does.
                rendezvous._store = None
                return str(error)
            return rendezvous._store

        monkeypatch.setattr(embedded_agent, "_start_agent_and_wait_until_ready", start_or_fail)
        monkeypatch.setattr(embedded_agent, "start_agent", start_agent)
        server = dist.TCPStore(HOST, 0, is_master=True, wait_for_workers=False)
        location = StoreLocation((HOST,), (server.port,), is_served)
        if not is_served:
            del server
        with ThreadPoolExecutor(size) as pool:
            return list(pool.map(act_as_rank, range(size)))

    return form


def test_a_rank_asks_for_no_more_keys_when_there_are_more_hosts(form_job):
    few = form_job(3)[1]
    many = form_job(12)[1]
    assert len(many.keys) == len(few.keys)
    # A further host costs little more than its public key, which cannot be compressed.
    assert many.read_bytes - few.read_bytes < 9 * 70


@pytest.mark.parametrize("is_served", [True, False], ids=["torchrun", "srun"])
@pytest.mark.parametrize(
    ("failing", "fault"), [(0, OSError), (0, RuntimeFault), (2, RuntimeFault), (3, OSError)]
)
def test_every_rank_hears_why_an_agent_has_not_started(form_job, failing, fault, is_served):
    errors = form_job(4, failing=failing, is_served=is_served, fault=fault)
    assert errors.pop(failing) == "no port is free"
    assert errors == [f"the agent of h{failing} was not started: no port is free"] * 3


@pytest.mark.parametrize("timeouts", [(0.5, 60, 60, 60), (3, 2, 2, 2)])
def test_every_rank_names_a_missing_agent_whichever_times_out_first(form_job, timeouts):
    errors = form_job(4, missing=2, timeouts=timeouts)
    assert [error.partition(" within")[0] for error in errors] == [
        "the agent of h2 was not there"
    ] * 4
