"""Pickles of the releases load whole, and new ones do not depend on where a class is defined.

If a move makes one of these fail, `runtime/base/pickles.py` says what to do. Never write the stored
pickles anew: users have the same ones.
"""

import copy
import inspect
import io
import pickle
import typing
from pathlib import Path

import pytest
import torch

import runtime
from tests.unit.calls.conftest import job as job
from tests.unit.released import samples

FOLDER = Path(samples.__file__).parent
RELEASES = ["0.1", "0.7"]

RUNNING_THINGS = {
    *("CheckpointManager", "CoordinatorService", "DataLoaderIter", "DatasetRegistry", "Dispatcher"),
    *("Future", "FutureSequence", "JobHandle", "Leased", "MultiWorkerFuture", "Offloader", "Run"),
    *("SaveHandle", "ShardIterator", "TaskContext", "TensorGroup", "TrainingOrchestrator"),
    *("UserRpcProxy", "VirtualCluster", "WeightReceiver", "WeightSender", "Worker", "WorkerGroup"),
}
"""The public classes whose objects hold threads, locks or connections, and are not for storing."""


def read_pickles(release):
    return pickle.loads((FOLDER / f"{release}.pickle").read_bytes())


def assert_same(loaded, made, path):
    """Assert that `loaded` has the class and all the content of `made`, at every depth."""
    assert type(loaded) is type(made), path
    if hasattr(made, "tolist"):
        assert loaded.tolist() == made.tolist(), path
        return
    if inspect.isroutine(made):
        assert loaded is made, path
        return

    if isinstance(made, dict):
        assert list(loaded) == list(made), path
        for key in made:
            assert_same(loaded[key], made[key], f"{path}[{key!r}]")
    elif isinstance(made, list | tuple):
        for index, (item, made_item) in enumerate(zip(loaded, made, strict=True)):
            assert_same(item, made_item, f"{path}[{index}]")
    elif isinstance(made, BaseException):
        assert_same(loaded.args, made.args, f"{path}.args")
    elif not hasattr(made, "__dict__"):
        assert loaded == made, path

    for name, value in getattr(made, "__dict__", {}).items():
        is_left_out_of_pickles = isinstance(made, runtime.dataflow.TaskFactory) and name == "env"
        if not is_left_out_of_pickles:
            assert_same(getattr(loaded, name), value, f"{path}.{name}")


@pytest.mark.parametrize("release", RELEASES)
def test_released_values_load_as_they_would_be_made_today(release):
    pickles = read_pickles(release)
    made = samples.make_values()
    for name in made.keys() & pickles.keys():
        assert_same(pickle.loads(pickles[name]), made[name], name)


def test_a_released_loader_goes_on_where_it_was():
    assert list(pickle.loads(read_pickles("0.7")["loader"])) == [[1, 11], [2, 12]]


@pytest.mark.parametrize("release", RELEASES)
async def test_released_handles_load_in_a_job(job, release):
    pickles = read_pickles(release)
    assert await pickle.loads(pickles["RoleActor"]).call("who") == 1
    assert await pickle.loads(pickles["RoleGroup"]).call("who") == [1]
    assert pickle.loads(pickles["DataQueue"]).name == "queue"


def test_every_public_class_that_can_be_stored_has_a_sample():
    # The module of the errors is public itself, so they cannot move.
    public = {name: getattr(runtime, name) for name in runtime.__all__}
    names = {
        value.__name__
        for name, value in public.items()
        if inspect.isclass(value) and value.__module__ != "runtime.errors"
    }
    sampled = {*samples.make_values(), "DataQueue", "RoleActor", "RoleGroup"}
    # `datasets/test_pipeline.py` has the datasets, which need files. A `RandomState` holds nothing.
    assert names - sampled - RUNNING_THINGS == {"RandomState", "ShardedDataset"}


class RecordingUnpickler(pickle.Unpickler):
    def __init__(self, pickled):
        super().__init__(io.BytesIO(pickled))
        self.names = set()

    def find_class(self, module, name):
        self.names.add((module, name))
        return super().find_class(module, name)

    def list_modules_of_public_classes(self):
        public_names = {*runtime.__all__, *runtime.dataflow.__all__}
        return {module for module, name in self.names if name in public_names}


@pytest.mark.parametrize("protocol", [pickle.DEFAULT_PROTOCOL, pickle.HIGHEST_PROTOCOL])
def test_a_new_pickle_names_no_public_class_by_a_private_module(protocol):
    made = samples.make_values()
    unpickler = RecordingUnpickler(pickle.dumps(made, protocol))
    assert_same(unpickler.load(), made, "")
    assert unpickler.list_modules_of_public_classes() == {"runtime.errors"}


@pytest.mark.parametrize("release", RELEASES)
async def test_the_options_of_a_released_handle_keep_their_places(job, release):
    actor = pickle.loads(read_pickles(release)["RoleActor"])
    assert actor._options == samples.make_handles()["RoleActor"]._options


async def test_a_new_pickle_of_a_handle_names_no_module_of_its_class(job):
    pickles = read_pickles("0.7")
    handles = [pickle.loads(pickles[name]) for name in ("RoleActor", "RoleGroup", "DataQueue")]
    unpickler = RecordingUnpickler(pickle.dumps(handles))
    actor, group, queue = unpickler.load()
    assert unpickler.list_modules_of_public_classes() == set()
    assert await actor.call("who") == 1
    assert await group.call("who") == [1]
    assert queue.name == "queue"


def test_copies_and_torch_files_keep_the_values():
    made = samples.make_values()
    assert_same(copy.deepcopy(made), made, "")
    file = io.BytesIO()
    torch.save(made, file)
    assert_same(torch.load(io.BytesIO(file.getvalue()), weights_only=False), made, "")


def test_torch_loads_a_class_that_the_user_has_allowed():
    file = io.BytesIO()
    torch.save(runtime.Restart("one", 3), file)
    with torch.serialization.safe_globals([runtime.Restart]):
        loaded = torch.load(io.BytesIO(file.getvalue()), weights_only=True)
    assert loaded == runtime.Restart("one", 3)


class OwnBackend(runtime.LocalBackend):
    label = ""


def test_a_subclass_keeps_its_class_and_its_attributes():
    backend = OwnBackend("/stored")
    backend.label = "mine"
    assert_same(pickle.loads(pickle.dumps(backend)), backend, "")


def test_a_class_that_is_pickled_by_its_public_name_keeps_its_source_and_its_hints():
    assert "class RoleSpec:" in inspect.getsource(runtime.RoleSpec)
    assert typing.get_type_hints(runtime.RoleSpec)["restart"] is runtime.Restart
