"""Compare the batches of helpers with torch's own. Threads stand in for the helpers' processes."""

import multiprocessing
import os
import pickle
import random
import signal
import threading
from concurrent.futures import Future
from contextlib import suppress
from multiprocessing.connection import Connection
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset

import runtime
from runtime import DatasetError, MisuseError, Timeout
from runtime.base.concurrency.threads import run_on_thread
from runtime.datasets.prefetch import helpers, offload
from runtime.datasets.prefetch.offload import DataLoaderIter

pytestmark = pytest.mark.filterwarnings("ignore:This DataLoader will create")


class ThreadAsProcess(threading.Thread):
    """Answers a helper's requests. A dataset lets it die by raising `SystemExit`."""

    pid = None
    exitcode = 9

    def __init__(self, args, daemon):
        super().__init__(daemon=daemon)
        pipe, settings, self.number, _, self.seed = args
        self._pipe = Connection(os.dup(pipe.fileno()))
        self._maker = helpers._BatchMaker(settings, self.number)
        self.sentinel, self._life = multiprocessing.Pipe(duplex=False)
        self.is_killed = False

    def run(self):
        with self._life, self._pipe, suppress(SystemExit, EOFError, OSError):
            while (request := self._pipe.recv()) is not None:
                try:
                    answer = pickle.dumps(self._maker.make(*request))
                except ValueError:
                    answer = helpers._pickle_current_error(self.number)
                self._pipe.send_bytes(answer)

    def kill(self):
        self.is_killed = True


class Samples:
    """The numbers below 7. Each read of the number 4 first raises the next of `errors`."""

    def __init__(self, *errors):
        self.errors = list(errors)

    def __len__(self):
        return 7

    def __getitem__(self, index):
        if index == 4 and self.errors:
            raise self.errors.pop()
        return index


class Stream(Samples, IterableDataset):
    def __iter__(self):
        return (self[index] for index in range(len(self)))


class BulkSamples(Samples):
    def __getitems__(self, indices):
        return [-index for index in indices]


@pytest.fixture(autouse=True)
def started(monkeypatch):
    """Provide the list of all helpers that are started."""
    threads = []
    stops = []
    start = helpers._Helper._start

    def make_process(target, args, daemon):
        threads.append(ThreadAsProcess(args, daemon))
        return threads[-1]

    def start_and_remember(helper):
        start(helper)
        stops.append(helper.stop)

    monkeypatch.setattr(torch.multiprocessing, "Process", make_process)
    monkeypatch.setattr(helpers._Helper, "_start", start_and_remember)
    monkeypatch.setattr(helpers.spawn, "remove_openmp_file", lambda pid: None)
    yield threads
    for stop in stops:
        stop()


@pytest.mark.parametrize("kind", [Samples, Stream, BulkSamples])
@pytest.mark.parametrize(("size", "drop_last"), [(None, False), (3, False), (3, True), (7, True)])
def test_helpers_give_the_batches_of_torch_and_then_end(started, kind, size, drop_last):
    loader = DataLoader(kind(), size, drop_last=drop_last, collate_fn=str)
    batches = iter(DataLoaderIter(loader))
    assert list(batches) == list(loader)
    assert len(started) == (1 if kind is Stream else 4)
    assert all(thread.daemon and thread.is_killed for thread in started)


@pytest.mark.parametrize(("options", "ahead"), [({}, 2), ({"prefetch": 1}, 1)])
def test_so_many_batches_are_asked_for_ahead(options, ahead):
    indices = iter(range(7))
    batches = iter(DataLoaderIter(DataLoader(Samples(), None, sampler=indices), 1, **options))
    assert next(batches) == 0
    assert next(indices) == 1 + ahead


@pytest.mark.parametrize("kind", [Samples, Stream])
def test_persistent_helpers_are_replaced_only_after_a_break(started, kind):
    prepared = []
    options = {"num_workers": 1, "persistent_workers": True, "worker_init_fn": prepared.append}
    batches = DataLoaderIter(DataLoader(kind(), None, **options), 1)
    assert list(batches) == list(batches) == list(range(7))
    assert prepared == [0]
    next(iter(batches))
    assert list(batches) == list(range(7))
    assert [thread.is_killed for thread in started] == [True, False]


@pytest.mark.parametrize(("kind", "seeds"), [(Samples, [0, 1, 2, 2]), (Stream, [0, 0, 0])])
def test_a_helper_that_dies_is_replaced_and_no_batch_is_lost(started, caplog, kind, seeds):
    loader = DataLoader(kind(SystemExit, SystemExit), 2, collate_fn=list)
    assert list(DataLoaderIter(loader, 2, prefetch=1)) == [[0, 1], [2, 3], [4, 5], [6]]
    assert caplog.text.count("DataLoader worker 0 has died (exit code 9)") == 2
    # A stream must replay its draws, and any other dataset must not.
    assert [thread.seed - started[0].seed for thread in started] == seeds


def test_three_deaths_in_a_row_name_the_batch(started):
    loader = DataLoader(Samples(*[SystemExit] * 3), 2, collate_fn=list)
    with pytest.raises(
        DatasetError, match=r"3 DataLoader workers in a row .* batches \[\[4, 5\]\]"
    ):
        list(DataLoaderIter(loader, 1, prefetch=1))
    assert all(thread.is_killed for thread in started)


@pytest.mark.parametrize("is_local", [False, True])
def test_an_error_takes_the_place_of_its_batch(is_local):
    class LocalError(ValueError):
        pass

    dataset = Samples(LocalError if is_local else ValueError)
    batches = iter(DataLoaderIter(DataLoader(dataset, 3, collate_fn=list), 2))
    assert len(batches) == 3
    assert next(batches) == [0, 1, 2]
    with pytest.raises(
        RuntimeError if is_local else ValueError, match="in DataLoader worker process 1"
    ):
        next(batches)
    assert list(batches) == [[6]]


def test_the_timeout_of_the_loader_applies():
    may_answer = threading.Event()
    loader = DataLoader([1], timeout=0.01, collate_fn=lambda _: may_answer.wait(30))
    with pytest.raises(Timeout) as caught:
        list(DataLoaderIter(loader, 1))
    may_answer.set()
    assert caught.value.waited_s == 0.01


@pytest.mark.parametrize(("kind", "expected"), [("batch", "PINNED"), ("error", "pinned")])
def test_only_batches_are_pinned(monkeypatch, kind, expected):
    monkeypatch.setattr(helpers.pin_memory, "pin_memory", str.upper)
    own_end, far_end = multiprocessing.Pipe()
    answer = Future()
    with own_end, far_end:
        far_end.send((kind, "pinned"))
        helpers._receive_pinned(own_end, SimpleNamespace(sentinel=far_end), answer)
    assert answer.result(0) == (kind, expected)


@pytest.mark.parametrize(
    ("arguments", "options", "expected"),
    [
        ((), {}, [4, 2]),
        ((1, 1), {}, [1, 1]),
        ((), {"num_workers": 3, "prefetch_factor": 5}, [3, 5]),
    ],
)
def test_the_patch_only_fills_in_what_a_loader_leaves_open(
    monkeypatch, arguments, options, expected
):
    monkeypatch.setattr(offload, "_start_helpers", lambda _, *settings: iter(settings))
    undo = offload.patch_dataloader(*arguments)
    try:
        assert offload.is_dataloader_patched()
        assert list(DataLoader([0], **options)) == expected
    finally:
        undo()
    assert not offload.is_dataloader_patched()


def test_anything_but_a_loader_is_refused():
    with pytest.raises(MisuseError, match="takes a DataLoader, not list"):
        DataLoaderIter([])


def test_the_workers_of_our_loader_are_helpers(started):
    batches = runtime.data.loader(range(5), 2, collate_fn=list, num_workers=2)
    assert list(batches) == [[0, 1], [2, 3], [4]]
    assert len(started) == 2


def test_a_helper_seeds_its_generators_and_answers_until_it_is_told_to_end(monkeypatch):
    def draw(_sample):
        worker_id = torch.utils.data.get_worker_info().id
        return worker_id, torch.initial_seed(), random.random(), np.random.rand()

    def serve():
        requests = [None, (1, 4), (0, 0)]
        answers = []

        def send_bytes(data):
            answers.append(pickle.loads(data))
            if len(answers) == 2:
                raise BrokenPipeError  # Only this ends the sending thread.

        loader = DataLoader(Samples(ValueError), None, collate_fn=draw)
        settings = {name: getattr(loader, name) for name in helpers._LOADER_ATTRIBUTES}
        pipe = SimpleNamespace(poll=bool, recv=requests.pop, send_bytes=send_bytes)
        helpers._serve_requests(pipe, settings, 1, 2, seed=5)
        senders.pop().result(30)
        assert [kind for kind, _ in answers] == ["batch", "error"]
        return answers[0][1]

    senders = []
    thread_counts = []
    handlers = {}
    signals = SimpleNamespace(**vars(signal) | {"signal": handlers.__setitem__})
    monkeypatch.setattr(helpers, "signal", signals)
    monkeypatch.setattr(helpers, "start_daemon", lambda *args: senders.append(run_on_thread(*args)))
    monkeypatch.setattr(helpers.worker, "_worker_info", None)
    monkeypatch.setattr(torch, "set_num_threads", thread_counts.append)
    draws = serve()
    assert draws[:2] == (1, 5)
    assert thread_counts == [1]
    assert handlers == {signal.SIGINT: signal.SIG_IGN, signal.SIGTERM: signal.SIG_DFL}
    assert serve() == draws
