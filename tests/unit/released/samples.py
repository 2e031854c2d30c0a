"""Make an object of each public class that can be pickled, in the same way with every version.

To store the pickles of a release, run this in that release's checkout:

    PYTHONPATH=. python path/to/samples.py path/to/VERSION.pickle

Use the oldest numpy and torch that are supported, since they cannot load what newer ones pickle.
"""

import argparse
import pickle
import sys
from pathlib import Path

import torch

import runtime
from runtime import dataflow

IS_FIRST_VERSION = not hasattr(runtime, "TensorShard")


def make_builder():
    builder = runtime.JobBuilder().config(argparse.Namespace(rate=0.1)).global_env({"A": "b"})
    builder.role("trainer").train("train.py --steps 3").total(2).restart(5)
    builder.role("judge").run("os:getcwd").total(2)
    builder.role("logger").run("os:getcwd")
    return builder.with_collocation_all("logger")


def make_environment(environment_class):
    environment = environment_class("pipeline")
    environment.from_collection([1, -2]).map(abs, parallelism=2).sink(print)
    return environment


def make_job_status():
    from runtime.status.records import HostStatus

    worker = runtime.WorkerStatus("w-0", "w", 0, "h", 7, "running", None, 0, 0.5, 3, 0.1, "")
    return runtime.JobStatus("running", None, 0, {"w": [worker]}, hosts=(HostStatus("h", 6, 0.5),))


def make_result():
    from runtime.dataflow.tasks import DeadLetter

    letter = DeadLetter("map", 0, runtime.Packet("item"), "KeyError", "a traceback")
    return runtime.Result({"map": {"in": 1}}, [letter], 0.5)


def make_remote_key_error():
    from runtime.wire.remote import _make

    return _make(KeyError, ("KeyError", "'key'", "a traceback", "peer", "w", 1), ("key",), {}, {})


def make_values():
    """Return the samples by the names of their classes, and a few by other names."""
    job = make_builder().build()
    backend = runtime.LocalBackend("/stored")
    failure = runtime.Failure("w", 1, "h", "killed")
    values = [
        job,
        job.roles["trainer"],
        backend,
        failure,
        make_builder(),
        make_environment(runtime.Environment),
        make_environment(runtime.LocalEnvironment),
        make_job_status(),
        make_job_status().roles["w"][0],
        make_result(),
        dataflow.ExecutionGraph(),
        dataflow.QueueDescriptor("queue", pid=7),
        dataflow.ServiceCall("service", "method", (1,), {}, None, "map"),
        dataflow.TaskFactory(),
        runtime.ActorInfo("judge-1", "judge", 1, spec=job.roles["judge"]),
        runtime.BarrierBroken("broken", "barrier", ["w-1"]),
        runtime.BatchedDataDict({"ids": torch.arange(3), "texts": ["a", "b", "c"]}),
        runtime.CallGroupError("failed", [KeyError("key")]),
        runtime.CheckpointCorrupt("corrupt", 3, "piece"),
        runtime.CheckpointWriter(backend),
        runtime.Closed("closed"),
        runtime.Config(),
        runtime.ConsistentHash(["a", "b"], 4),
        runtime.JobInfo("job", "id", {"rate": 0.1}),
        runtime.LocalEnvironment().from_collection([1]).map(abs),
        runtime.Member("id", "w", 1, "h", "address", 0, "running", {}),
        runtime.NamedSharding([[0, 1], [2, 3]], ["data", "tensor"]),
        runtime.Packet("item", 1, "key", "hash"),
        runtime.PeerLostError("lost", "peer", "w", 1),
        runtime.RecoveryInfo(3, "/stored/3", 100, {"loss": 0.5}, "w-0"),
        runtime.RendezvousError("missing", [1]),
        runtime.Resource(accelerator=0.5, extra={"licence": 1}),
        runtime.ResourceUsage(1, 50.0),
        runtime.Restart("gang", 5),
        runtime.S3Backend("bucket/prefix", "region", "http://s3.invalid"),
        runtime.Shard(1, ["/stored/rows"], 10, 20, 0),
        runtime.ShardAssignment(1, ["/stored/rows"], 10, 20),
        runtime.ShardManager("rows", 10, ["a", "b"]),
        runtime.StopSignal("map", 1),
        runtime.StorageBackend(backend.address),
        runtime.Timeout("late", 2.0),
        runtime.Whole([1, 2]),
        runtime.WorkerBuilder("module.Worker", 1, rate=0.1),
        runtime.WorkerFailureError("failed", [failure]),
    ]
    samples = {type(value).__name__: value for value in values}
    samples["remote KeyError"] = make_remote_key_error()
    if not IS_FIRST_VERSION:
        samples["DeliveryReport"] = runtime.DeliveryReport(3, ("w-0",), {"w-1": "lost"}, 100, 0.5)
        samples["TemporaryRole"] = runtime.TemporaryRole(
            "w", "placed", ["h"], None, "", b"", [[]], None, [None], 0, "", True, []
        )
        samples["TensorShard"] = runtime.TensorShard(torch.arange(2), [2], [4])
    return samples


def make_handles():
    """Return handles on worker 1 of the role "w" and on a queue, without the job that they need."""
    actor = runtime.RoleActor(runtime.ActorInfo("w-1", "w", 1), None)
    group = object.__new__(runtime.RoleGroup)
    vars(group).update(name="w", _actors=[actor], _options=actor._options, _return_exceptions=False)
    vars(group).update({"_endpoint": None, "_turn" if IS_FIRST_VERSION else "_round_robin": None})
    queue = object.__new__(runtime.DataQueue)
    vars(queue).update(_name="queue", _lease_s=5.0)
    return {"RoleActor": actor, "RoleGroup": group, "DataQueue": queue}


def make_begun_loader():
    """Return a loader of a blend of two lists, which has given one of its three batches."""
    blend = runtime.data.blend([[0, 1, 2], [10, 11, 12]], [1, 1])
    loader = runtime.data.loader(blend, 2, collate_fn=list)
    next(iter(loader))
    return loader


if __name__ == "__main__":
    samples = make_values() | make_handles()
    if not IS_FIRST_VERSION:
        samples["loader"] = make_begun_loader()
    pickles = {name: pickle.dumps(sample) for name, sample in samples.items()}
    Path(sys.argv[1]).write_bytes(pickle.dumps(pickles))
