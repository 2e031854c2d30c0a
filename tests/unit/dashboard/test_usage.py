"""The bars of each worker's GPUs, and the table of what each role uses."""

from runtime.dashboard.usage import UsageDescriber
from runtime.status.records import GpuStatus, HostStatus, JobStatus
from tests.support.simulated_job import make_worker

GIB = 2**30


def test_an_idle_gpu_an_unknown_one_and_none_look_different():
    gpus = (GpuStatus(0, 0.0, 20 * GIB, 80 * GIB), GpuStatus(1, 0.0, 60 * GIB, 80 * GIB))
    known = {"gpu_count": 2, "gpus": (0, 1), "gpu_percent": 0.0, "cpu_percent": 0.0}
    roles = {
        "a": [
            make_worker("a", 0, step_time_s=0.04, **known),
            make_worker("a", 1, step_time_s=130.0, **known),
            make_worker("a", 2, "h2", gpu_count=1),
        ],
        "b": [make_worker("b", 0, "h2", gpu_count=1)],
        "c": [make_worker("c", 0, memory_bytes=GIB)],
        "d": [make_worker("d", 0, gpu_count=1, state="exited")],
    }
    hosts = (HostStatus("h1", 5, 0.0, gpus=gpus),)
    usage = UsageDescriber(JobStatus("running", None, 0, roles, hosts=hosts))
    assert [usage.describe_gpus(workers[0]) for workers in roles.values()] == [
        {"busy": 0, "full": 75},
        {"busy": None, "full": None},
        None,
        None,
    ]
    assert usage.build_table()[1:] == [
        ["a-[0-2]", "2: 0 %, 20.0-60.0 of 80.0 GiB (1 unknown)", "0 %", "unknown", "0.04 s..130 s"],
        ["b-0", "unknown", "unknown", "unknown", ""],
        ["c-0", "", "unknown", "1.0 GiB", ""],
    ]


def test_of_hundreds_of_roles_the_smallest_share_a_row():
    roles = {f"actor.{n}": [make_worker(f"actor.{n}", 0)] for n in range(300)}
    roles["trainer"] = [make_worker("trainer", rank) for rank in range(2)]
    titles, *rows = UsageDescriber(JobStatus("running", None, 0, roles)).build_table()
    assert titles == ["workers", "CPU", "memory"]
    assert (len(rows), rows[0][0]) == (8, "trainer-[0-1]")
    assert rows[-1][0].endswith("and 292 more")
