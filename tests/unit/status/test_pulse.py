"""The file through which a worker's pulse reaches its agent."""

from pathlib import Path

from runtime.base import thread_errors, waits
from runtime.base.wait_records import QueueLevel
from runtime.diagnosis.worker_state import LoopBottleneck
from runtime.job import Entry
from runtime.status.pulse import (
    MAX_PHASE_NAME_LENGTH,
    MAX_TIME_USES,
    PulseCounters,
    PulseFile,
    read_pulse,
    shorten_description,
)
from tests.support.worker_process import worker_spec


def test_the_longest_texts_fit_and_arrive_as_valid_text(tmp_path: Path, monkeypatch) -> None:
    spec = worker_spec(tmp_path, Entry("script", "train.py"))
    file = PulseFile(spec)
    name = "\U0001f600" * (MAX_PHASE_NAME_LENGTH - 1)
    file.write_phases((name + "\udc80", 1.0, None), (name + "x", 1.0, 1e8))
    texts = [shorten_description(chr(0x1F600 + number) * 999) for number in range(MAX_TIME_USES)]
    sums = {("phase", text): float(len(text)) for text in texts}
    long_text = "\udc80" + "\U0001f600" * 999
    levels = [QueueLevel("\U0001f600" * 200, "a-0", 0, 1, (), (), 9, dropped) for dropped in (0, 2)]
    monkeypatch.setattr(waits, "list_queue_levels", lambda: levels)
    monkeypatch.setattr(thread_errors, "announce_thread_death", lambda: long_text)
    training = LoopBottleneck("oldest", 900.0, 0.5, 0.5, "x" * 500)
    loops = {"play": training, "evaluate": LoopBottleneck("prefetch", 60.0, 1.0, 1.0, "")}
    monkeypatch.setattr("runtime.status.pulse.bottlenecks_by_loop", loops)
    backends = {"critic": ("NCCL", ""), "policy": ("gloo", long_text), "reward": ("gloo", "")}
    monkeypatch.setattr("runtime.status.pulse.weights_backends", backends)
    file.write_counters(PulseCounters(1, 2, 3, True, long_text, 4.0, 2**62, long_text), sums)

    pulse = read_pulse(spec)
    assert pulse is not None
    assert (pulse.calls_served, pulse.items_moved, pulse.collectives_done) == (1, 2, 3)
    assert (pulse.is_waiting, pulse.serving_s) == (True, 4.0)
    assert pulse.waiting_for == "?" + "\U0001f600" * 79
    assert pulse.serving_method == pulse.waiting_for
    assert pulse.phase == name + "?"
    assert pulse.seconds_by_use == sums
    assert pulse.bottleneck == training
    assert pulse.weights_backend == ("gloo", "?" + "\U0001f600" * 499)
    assert pulse.thread_death == "?" + "\U0001f600" * 299
    assert pulse.queue_drops.startswith("2 of 9 items dropped from '")


def test_a_missing_empty_or_half_written_file_gives_no_pulse(tmp_path: Path) -> None:
    spec = worker_spec(tmp_path, Entry("script", "train.py"))
    assert read_pulse(spec) is None
    file = PulseFile(spec)
    (path,) = tmp_path.iterdir()
    with path.open("r+b") as raw:
        raw.seek(12)
        raw.write(b"torn")
    assert read_pulse(spec) is None
    file.remove()
    path.touch()
    assert read_pulse(spec) is None
