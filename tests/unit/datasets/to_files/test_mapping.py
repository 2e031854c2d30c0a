"""Map inputs to files in a job of threads: failures, resumes, edits and second writers."""

import asyncio
import json
import os
import threading
import tracemalloc
from collections import Counter, deque
from contextvars import ContextVar

import numpy as np
import pyarrow as pa
import pytest
import torch
from torch.utils.data import ConcatDataset, Subset, TensorDataset

from runtime import DatasetRegistry, MisuseError, RoleGroup
from runtime.calls.calling import failing
from runtime.data import map_to_files
from runtime.datasets.map_source import MapSource
from runtime.datasets.rollouts import calls as prompt_calls
from runtime.datasets.rollouts import retries
from runtime.datasets.to_files import batches, mapping
from runtime.datasets.to_files.checksum import digest_input
from runtime.datasets.to_files.output import OutputFolder
from runtime.errors import DatasetError, PeerLostError
from runtime.storage.folder import FolderStore
from tests.unit.control.threaded_job import WAIT_S, ThreadedJob
from tests.unit.datasets.to_files.finishing import finish_all


@pytest.fixture
def job(monkeypatch):
    monkeypatch.setattr(retries, "PAUSE_S", 0.001)
    monkeypatch.setattr(failing, "_MAX_PAUSE_S", 0.001)
    monkeypatch.setattr(prompt_calls, "_POLL_INTERVAL_S", 0.001)
    with ThreadedJob(driver=1, engine=1) as job:
        yield job


@pytest.fixture
def run(job, tmp_path):
    """Return a function that maps inputs with a handler. It notes the calls in `run.calls`."""

    async def generate(value):
        run.calls.append(value)
        return run.handler(value)

    def run(inputs, handler=lambda value: {"value": value}, **options):
        run.calls = []
        run.handler = handler
        map_to_files(inputs, RoleGroup("engine"), "generate", tmp_path, **options)

    job["engine-0"].export("generate", generate)
    return run


def read_rows(folder):
    lines = [line for part in folder.glob("*.jsonl") for line in part.read_bytes().splitlines()]
    return sorted(map(json.loads, lines), key=lambda row: row["input_index"])


def list_indexes(folder):
    return [row["input_index"] for row in read_rows(folder)]


def test_a_result_gives_one_row_or_several_or_none(run, job, tmp_path):
    results = [{"a": np.arange(2), "input_index": 9}, None, [{"a": torch.ones(1)}, {"a": "é"}], []]
    run(range(4), results.__getitem__)
    assert [(row["input_index"], row["a"]) for row in read_rows(tmp_path)] == [
        (2, [1.0]),
        (2, "é"),
        (9, [0, 1]),
    ]
    metrics = job["driver-0"].metrics
    assert [metrics[f"map/{name}"] for name in ("done", "failed", "left", "left_s")] == [4, 0, 0, 0]
    assert metrics["map/per_s"] > 0
    run(range(4))
    assert run.calls == []


def test_a_call_with_a_timeout_does_not_wait_behind_another(job, tmp_path, monkeypatch):
    open_counts = []
    take_answered = prompt_calls.PromptCalls.take_answered

    def count_open_calls(calls, **options):
        open_counts.append(len(calls.in_flight))
        return take_answered(calls, **options)

    monkeypatch.setattr(prompt_calls.PromptCalls, "take_answered", count_open_calls)
    job["engine-0"].export("generate", lambda _: {})
    map_to_files(range(20), RoleGroup("engine").options(timeout=600), "generate", tmp_path)
    assert max(open_counts) == 1


def test_the_one_warning_is_not_spent_on_a_lost_worker(run, caplog):
    errors = [ValueError("too long"), PeerLostError("the engine was killed")]

    def answer(_):
        if errors:
            raise errors.pop()
        return {}

    run([0], answer)
    [warning] = caplog.messages
    assert "too long" in warning


def test_bad_inputs_in_a_row_cost_one_line_and_only_they_are_called_again(run, tmp_path, caplog):
    bad = range(20, 60)

    def answer(value):
        return {"value": 1 / (value not in bad)}

    for launch in range(2):
        with pytest.raises(DatasetError, match="40 of 80 inputs, with the index 20, 21") as end:
            run(range(80), answer, calls_per_worker=8)
        assert isinstance(end.value.__cause__, ZeroDivisionError)
        assert list_indexes(tmp_path) == [*range(20), *range(60, 80)]
        assert len(caplog.messages) == launch + 1
    assert set(run.calls) == set(bad)

    run([*range(20), *["mended"] * 40, *range(60, 80)])
    assert run.calls == ["mended"] * 40
    assert list_indexes(tmp_path) == list(range(80))


@pytest.mark.parametrize("result", ["text", {"value": 1j}, {"value": "\ud800"}])
def test_a_result_that_is_no_row_fails_only_its_input(run, tmp_path, result):
    with pytest.raises(DatasetError, match="with the index 1\\.") as end:
        run(range(3), lambda value: result if value == 1 else {})
    assert "cannot be written as JSON" in str(end.value.__cause__)
    assert list_indexes(tmp_path) == [0, 2]


@pytest.mark.parametrize("error", [RuntimeError, ConnectionError])
def test_an_outage_fails_no_input_and_does_not_run_through_them(run, tmp_path, monkeypatch, error):
    monkeypatch.setattr(mapping, "_MAX_FAILING_INPUTS", 10)
    monkeypatch.setattr(batches, "_MAX_SIZE", 1)
    failures = Counter()

    def answer(value):
        if len(run.calls) > 20 and failures.total() < 60:
            failures[value] += 1
            raise error
        return {}

    run(range(200), answer, calls_per_worker=4)
    assert list_indexes(tmp_path) == list(range(200))
    assert max(value for value in failures if failures[value] > 1) < 40  # Others were test calls.


def test_the_index_of_a_row_is_its_line_in_files_that_are_registered_as_shuffled(
    run, tmp_path, tmp_path_factory
):
    path = tmp_path_factory.mktemp("inputs") / "numbers.jsonl"
    path.write_text("".join(f"{number}\n" for number in range(20)))
    DatasetRegistry().register("numbers", path, "jsonl", shuffle=True, shard_size=3)
    run("numbers")
    assert [row["value"] for row in read_rows(tmp_path)] == list(range(20))


def test_parts_of_one_row_are_registered_quietly(run, tmp_path, caplog):
    for count in (1, 2):
        run(range(count), lambda value: {"tokens": [value]})
    DatasetRegistry().register("parts", tmp_path, "jsonl")
    assert not caplog.text


def test_a_chained_map_goes_on_after_rows_with_a_new_type_are_appended(
    run, tmp_path, tmp_path_factory
):
    answers = tmp_path_factory.mktemp("answers")
    rows = [{"n": n} | ({f"new {n}": 1} if n in (2, 6, 7, 10) else {}) for n in range(12)]
    done = 0
    for count in (5, 9, 9, 12):
        run.handler = rows.__getitem__
        run.calls = []
        map_to_files(range(count), RoleGroup("engine"), "generate", answers)
        DatasetRegistry().register(f"answers {done} {count}", answers, "jsonl")
        run(f"answers {done} {count}", lambda row: {"n": row["n"]})
        assert sorted(row["n"] for row in run.calls) == list(range(done, count))
        assert list_indexes(tmp_path) == list(range(count))
        done = count

    head = answers / "part-0.jsonl"
    head.write_text(head.read_text().replace('"new 10": 1', '"new 10": 2'))
    DatasetRegistry().register("edited", answers, "jsonl")
    with pytest.raises(MisuseError, match="input 9 was edited"):
        run("edited")


def test_a_handler_that_returns_only_none_makes_progress_past_a_bad_input(run, monkeypatch):
    monkeypatch.setattr(mapping, "_MAX_FAILING_INPUTS", 2)

    def save_own_file(value):
        assert value != 3

    with pytest.raises(DatasetError, match="1 of 50 inputs, with the index 3"):
        run(range(50), save_own_file, calls_per_worker=1)
    run(range(50), lambda _: None)
    assert run.calls == [3]


def test_results_that_can_never_be_written_end_the_map(run):
    with pytest.raises(MisuseError, match=r"cannot be written as JSON.*holds a object"):
        run(range(10_000), lambda _: {"answer": object()}, calls_per_worker=4)
    assert len(run.calls) < 40


class Images:
    """A dataset that notes its reads, draws random crops, and cannot read the numbers in `bad`."""

    def __init__(self, count, bad=(), size=8):
        self.count, self.bad, self.size = count, bad, size
        self.reads = []

    def __len__(self):
        return self.count

    def __getitem__(self, number):
        self.reads.append(number)
        if number in self.bad:
            raise OSError("image file is truncated")
        return os.urandom(self.size)


class LazyImage:
    def __reduce__(self):
        raise OSError("image file is truncated")


@pytest.mark.parametrize("inputs", [Images(60, bad=[30]), [*range(30), LazyImage(), *range(29)]])
def test_an_input_that_cannot_be_read_costs_only_itself(run, tmp_path, inputs):
    with pytest.raises(DatasetError, match="1 of 60 inputs, with the index 30") as end:
        run(inputs)
    assert "cannot be read: OSError: image file is truncated" in str(end.value.__cause__)
    assert list_indexes(tmp_path) == [*range(30), *range(31, 60)]


def test_a_dataset_with_random_items_resumes_unless_it_has_lost_some(run):
    run(Images(50))
    run(Images(52))
    assert len(run.calls) == 2
    with pytest.raises(MisuseError, match="removed since"):
        run(Images(51))


class Texts:
    """A dataset that notes its reads, which only the thread that has made it may do."""

    def __init__(self, texts):
        self.texts = texts
        self.reads = []
        self.thread = threading.current_thread()

    def __len__(self):
        return len(self.texts)

    def __getitem__(self, number):
        assert threading.current_thread() is self.thread
        self.reads.append(number)
        return self.texts[number]


def test_calls_begin_during_a_long_check_but_no_row_is_written(run, tmp_path, monkeypatch):
    monkeypatch.setattr(mapping, "_FIRST_CHECK_S", -1)
    monkeypatch.setattr(mapping, "_CHECK_STEP_S", -1)
    run(Texts("abcdefgh"))
    edited = Texts("abcdefgXi")
    with pytest.raises(MisuseError, match="input 7 was edited"):
        run(edited)
    assert edited.reads[0] == 8
    assert list_indexes(tmp_path) == list(range(8))
    with pytest.raises(MisuseError, match="input 7 was edited"):
        run(Texts("abcdefgX"))
    run(Texts("abcdefghi"))
    assert list_indexes(tmp_path) == list(range(9))


def test_a_dataset_is_recognised_by_its_stored_samples(run):
    with pytest.raises(DatasetError):
        run(np.arange(20), lambda value: {"inverse": 1 / int(value)})
    run(np.array([-1, *range(1, 22)]))
    assert sorted(run.calls) == [-1, 20, 21]
    with pytest.raises(MisuseError, match="several inputs were edited"):
        run(np.arange(1, 23))


def test_files_are_read_again_only_if_they_were_written_to(run, tmp_path_factory, monkeypatch):
    path = tmp_path_factory.mktemp("inputs") / "numbers.jsonl"

    def run_on(name, numbers=None):
        if numbers is not None:
            path.write_text("".join(f"{number}\n" for number in numbers))
        DatasetRegistry().register(name, path, "jsonl")
        run(name)

    run_on("first", range(100, 150))
    with monkeypatch.context() as patch:
        patch.delattr("runtime.datasets.file_source.FileSource.read")
        run_on("same")
    run_on("appended", range(100, 152))
    assert sorted(run.calls) == [150, 151]
    with pytest.raises(MisuseError, match="input 37 was edited"):
        run_on("edited", [*range(100, 137), 731, *range(138, 152)])


def test_large_inputs_are_bounded_by_their_bytes(run, monkeypatch):
    monkeypatch.setattr(mapping, "_OPEN_BYTES_PER_WORKER", 500_000)
    monkeypatch.setattr(mapping, "_BYTES_PER_READ", 100_000)
    images = Images(100, size=100_000)
    ahead = []
    run(images, lambda _: ahead.append(len(set(images.reads)) - len(run.calls)))
    assert max(ahead) <= 5


@pytest.fixture
def only_batches(monkeypatch):
    """Send batches of 16 from the start, however slow this machine is."""
    monkeypatch.setattr(batches.Batches, "size", property(lambda _: 16, lambda *_: None), False)


def export(job, handler, is_async):
    async def await_handler(value):
        return handler(value)

    job["engine-0"].export("handle", await_handler if is_async else handler)


def test_short_inputs_share_calls(run, job, tmp_path, monkeypatch):
    monkeypatch.setattr(batches, "_MAX_INPUT_S", 60)
    monkeypatch.setattr(batches, "_MAX_PROBED_CALL_S", 60)
    monkeypatch.setattr(batches, "_OVERDUE_S", 60)
    sent = []
    send = prompt_calls.PromptCalls.send
    monkeypatch.setattr(
        prompt_calls.PromptCalls, "send", lambda *args: sent.append(args) or send(*args)
    )
    run(range(3000), calls_per_worker=2)
    assert sorted(run.calls) == list_indexes(tmp_path) == list(range(3000))
    assert len(sent) < 300


def test_batches_are_tried_less_often_while_they_meet_slow_inputs():
    sizes = batches.Batches(None)
    tries = []
    for now in range(100):
        if sizes.is_wanted(1, 0.1, now):
            tries.append(now)
            sizes.adapt_size(1, 0.00001)
            sizes.adapt_size(2, 0.25)
    assert tries == [0, 2, 6, 14, 30, 60, 90]


@pytest.mark.parametrize("is_async", [False, True])
def test_the_inputs_of_a_batch_share_nothing(job, tmp_path, only_batches, is_async):
    user = ContextVar("user", default=None)
    row = {}

    def handle(chat):
        chat["messages"].append("answer")
        chat["tokens"] += chat["number"]
        row.update(chat, user=user.get(), inverse=1 / (chat["number"] - 5))
        user.set(chat["number"])
        return row

    export(job, handle, is_async)
    shared = {"messages": [], "tokens": np.zeros(5000, int)}
    inputs = [{"number": number, **shared} for number in range(40)]
    with pytest.raises(DatasetError, match="1 of 40 inputs, with the index 5"):
        map_to_files(inputs, RoleGroup("engine"), "handle", tmp_path)
    assert [
        (row["number"], row["tokens"][0], row["messages"], row["user"])
        for row in read_rows(tmp_path)
    ] == [(number, number, ["answer"], None) for number in range(40) if number != 5]


@pytest.mark.parametrize("is_async", [False, True])
def test_a_slow_input_holds_up_no_other_of_its_batch_and_none_runs_twice(
    job, tmp_path, monkeypatch, only_batches, is_async
):
    monkeypatch.setattr(batches, "_OVERDUE_S", 0.01)
    others_are_kept = threading.Event()
    calls = []
    keep = mapping.Mapper._keep

    def keep_and_count(mapper, finished):
        keep(mapper, finished)
        if mapper._done_count == 39:
            others_are_kept.set()

    def handle(number):
        calls.append(number)
        return {"has_waited": number == 5 and others_are_kept.wait(WAIT_S)}

    async def handle_async(number):
        return await asyncio.to_thread(handle, number)

    monkeypatch.setattr(mapping.Mapper, "_keep", keep_and_count)
    job["engine-0"].export("handle", handle_async if is_async else handle, concurrency=2)
    map_to_files(range(40), RoleGroup("engine"), "handle", tmp_path)
    assert sorted(calls) == list_indexes(tmp_path) == list(range(40))
    assert read_rows(tmp_path)[5]["has_waited"]


def test_appended_inputs_are_mapped_and_edited_ones_are_refused(run, tmp_path):
    inputs = [{"text": f"question {number}"} for number in range(300)]
    run(inputs[:200])
    run(inputs)
    assert run.calls == inputs[200:]
    rows = read_rows(tmp_path)
    for changed, words in [
        ([*inputs[:137], {"text": "question 731"}, *inputs[138:]], "input 137 was edited"),
        (inputs[::-1], "several inputs"),
        (inputs[:250], "several inputs"),
    ]:
        with pytest.raises(MisuseError, match=words):
            run(changed)
        assert (run.calls, read_rows(tmp_path)) == ([], rows)


@pytest.mark.parametrize(
    "make_dataset",
    [
        deque,
        pa.array,
        lambda numbers: pa.chunked_array([numbers]),
        np.array,
        lambda numbers: TensorDataset(torch.tensor(numbers)),
        lambda numbers: Subset(Images(1000), numbers),
        lambda numbers: ConcatDataset([numbers[:1], Texts(numbers[1:])]),
        Texts,
    ],
)
def test_an_edit_of_any_stored_sample_is_refused(tmp_path, make_dataset):
    finish_all(tmp_path, make_dataset(list(range(100))))
    finish_all(tmp_path, make_dataset(list(range(101))))
    with pytest.raises(MisuseError, match="input 2 was edited"):
        finish_all(tmp_path, make_dataset([0, 1, 777, *range(3, 101)]))


def test_a_digest_depends_on_the_content_alone():
    def make_values():
        tensors = [torch.arange(3), torch.arange(1, 4).bfloat16(), {1: torch.ones(2)}]
        return [*tensors, np.arange(3.0), np.arange(1.0, 4), {"a", "b"}, 1 << 70, "\ud800", 1j, 2j]

    digests = [digest_input(0, value) for value in make_values()]
    assert digests == [digest_input(0, value) for value in make_values()]
    assert len(set(digests)) == len(digests)
    assert digest_input(0, {"a": 1, "b": 2}) == digest_input(0, {"b": 2, "a": 1})


@pytest.mark.parametrize("wrap", [lambda items: {"a", *items}, lambda items: {1: set(items)}])
def test_a_digest_does_not_depend_on_the_order_of_a_set(wrap):
    # These numbers have the same slot in a small set, so their order is that of their insertion.
    assert digest_input(0, wrap([0, 8, 16])) == digest_input(0, wrap([16, 8, 0]))


def open_output(folder):
    output = OutputFolder(FolderStore(folder), MapSource(range(9), None))
    output.check_inputs()
    output.inputs.read(0, range(9))
    return output


def finish(*positions):
    return {position: b"%d\n" % position for position in positions}


def test_of_two_writers_only_one_gets_the_next_part(tmp_path):
    first, second = open_output(tmp_path), open_output(tmp_path)
    first.commit(finish(0, 4))
    second.commit(finish(0, 4))  # A writer cannot tell an equal part from its own, and need not.
    first.commit(finish(2))
    with pytest.raises(MisuseError, match="another process writes"):
        second.commit(finish(1, 2))
    assert list(open_output(tmp_path).ledger.list_unfinished(4)[0]) == [1, 3]


def test_a_writer_that_has_lost_leaves_the_head_of_the_other(tmp_path):
    first, second = open_output(tmp_path), open_output(tmp_path)
    second.commit(finish(1))
    first.commit(finish(0, 1))
    second.commit({2: b"2.5\n"})
    files = sorted(tmp_path.glob("*.jsonl"))
    assert [file.read_text() for file in files] == ["0\n", "1\n"]


def test_one_copy_of_the_head_serves_all_records(tmp_path):
    output = open_output(tmp_path)
    for number in range(3):
        row = b'{"column %d": 1}\n' % number
        output.commit({2 * number: row, 2 * number + 1: row})
    assert len(list(tmp_path.glob(".progress/head-*"))) == 1

    (tmp_path / "part-000002.jsonl").unlink()
    open_output(tmp_path).publish_head()
    assert (tmp_path / "part-0.jsonl").read_text() == '{"column 0": 1}\n{"column 1": 1}\n'


@pytest.mark.parametrize("positions", [(0,), (0, 1)])
def test_a_map_begins_anew_if_its_files_are_deleted(tmp_path, positions):
    output = open_output(tmp_path)
    for position in positions:
        output.commit(finish(position))
    for file in tmp_path.glob("*.jsonl"):
        file.unlink()
    assert open_output(tmp_path).ledger.position == 0


def test_a_folder_of_format_1_resumes(tmp_path):
    (tmp_path / "part-000000.jsonl").write_text("1\n")
    (tmp_path / ".progress").mkdir()
    digest = 0x2E58F6733ACA92EE0D0EAAC3A250BCBF
    record = {"format": 1, "position": 2, "owed": [0], "checksum": [digest] * 2}
    (tmp_path / ".progress/000000-4355a46b19d348dc2f57c046f8ef63d4").write_text(json.dumps(record))
    with pytest.raises(MisuseError, match="input 1 was edited"):
        OutputFolder(FolderStore(tmp_path), MapSource([0, 7], None)).check_inputs()
    open_output(tmp_path).commit(finish(2))
    assert list(open_output(tmp_path).ledger.list_unfinished(4)[0]) == [0, 3]
    assert (tmp_path / "part-000001.jsonl").read_text() == "2\n"


def test_a_damaged_or_foreign_folder_is_refused(tmp_path):
    (tmp_path / "notes.txt").touch()
    with pytest.raises(MisuseError, match="has other files"):
        open_output(tmp_path)
    (tmp_path / "notes.txt").unlink()
    output = open_output(tmp_path)
    for position in range(4):
        output.commit(finish(position))
    (tmp_path / "part-000002.jsonl").write_text("edited\n")
    with pytest.raises(MisuseError, match="no record of part-000002"):
        open_output(tmp_path)
    (tmp_path / "part-000001.jsonl").unlink()
    with pytest.raises(MisuseError, match="lacks part-000001"):
        open_output(tmp_path)
    (tmp_path / "part-000002.jsonl").unlink()
    assert list(open_output(tmp_path).ledger.list_unfinished(4)[0]) == [2, 3]


def test_memory_does_not_grow_behind_a_call_that_hangs(job, tmp_path, monkeypatch):
    monkeypatch.setattr(mapping, "_MAX_PART_INPUTS", 50)
    monkeypatch.setattr(batches, "_MAX_SIZE", 4)
    last_has_come = asyncio.Event()
    sizes = {}

    async def generate(number):
        if number in (500, 1999):
            sizes[number], _ = tracemalloc.get_traced_memory()
        if number == 1999:
            last_has_come.set()
        if number == 0:
            await last_has_come.wait()
        return {}

    job["engine-0"].export("generate", generate)
    tracemalloc.start()
    try:
        map_to_files(range(2000), RoleGroup("engine"), "generate", tmp_path, calls_per_worker=8)
    finally:
        tracemalloc.stop()
    assert sizes[1999] - sizes[500] < 1500 * 80  # A `Prompt` alone takes twice as much.
