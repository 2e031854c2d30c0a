"""A named tuple with added fields is still the tuple that it was."""

import copy
import pickle
import sys

import pytest

from runtime.status.records import WorkerStatus

ITEMS = ("t-0", "t", 0, "h1", 7, "running", None, 0, 0.1, 4, None, "", {})


def test_unpacking_and_comparing_leave_the_added_fields_out():
    worker = WorkerStatus(*ITEMS, cpu_percent=50.0)
    assert tuple(worker) == ITEMS
    assert worker == WorkerStatus(*ITEMS)
    assert worker._asdict() == dict(zip(WorkerStatus._fields, ITEMS, strict=True))
    assert (worker.cpu_percent, worker.phase) == (50.0, "")


def test_copies_keep_the_added_fields():
    worker = WorkerStatus(*ITEMS, cpu_percent=50.0)
    copies = [
        pickle.loads(pickle.dumps(worker)),
        copy.deepcopy(worker),
        worker._replace(step=4),
        WorkerStatus(**worker._as_full_dict()),
    ]
    assert [repr(other) for other in copies] == [repr(worker)] * 4
    assert "cpu_percent=50.0" in repr(worker)
    assert worker._replace(phase="evaluation").phase == "evaluation"


def test_an_unknown_field_is_refused():
    with pytest.raises(TypeError, match="cpu"):
        WorkerStatus(*ITEMS, cpu=1)
    # As with any named tuple, the kind of error depends on Python's version.
    with pytest.raises(TypeError if sys.version_info >= (3, 13) else ValueError, match="cpu"):
        WorkerStatus(*ITEMS)._replace(cpu=1)
