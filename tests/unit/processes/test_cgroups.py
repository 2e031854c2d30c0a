"""Memory limits, read from files as the kernel shows them. Not every test host can make cgroups."""

import os

import pytest

from runtime.processes.cgroups import count_cpus, count_oom_kills, find_memory_limits

UNLIMITED_V1 = 9223372036854771712


@pytest.fixture
def find(tmp_path):
    """Provide a function that writes a process's files and a mounted tree, and finds the limits."""

    def find(cgroup, mounted, file_system, files):
        mount_point = tmp_path / "mount"
        (tmp_path / "cgroup").write_text(cgroup)
        (tmp_path / "mountinfo").write_text(
            "27 1 254:0 / / rw - ext4 /dev/vda rw\n"
            f"40 27 0:36 {mounted} {mount_point} rw shared:9 - {file_system}\n"
        )
        for name, content in files.items():
            (mount_point / name).parent.mkdir(parents=True, exist_ok=True)
            (mount_point / name).write_text(f"{content}\n")
        return find_memory_limits(tmp_path)

    return find


def test_version_2_has_nested_limits_and_drops_caches_but_not_shared_memory(find):
    files = {
        "job/step/task/memory.max": "max",
        "job/step/memory.max": 900,
        "job/step/memory.current": 100,
        "job/memory.max": 1000,
        "job/memory.current": 950,
        "job/memory.stat": "file 700\nshmem 400\nactive_file 100\ninactive_file 200",
        "job/memory.swap.max": 30,
        "job/memory.swap.current": 10,
    }
    step, job = find("0::/job/step/task\n", "/", "cgroup2 cgroup2 rw", files)
    assert (step.size, step.measure_room()) == (900, 800)
    assert (job.size, job.measure_room()) == (1000, 350)
    assert job.measure_room(free_swap=5000) == 370


def test_version_1_in_a_container_that_sees_only_its_own_part(find):
    files = {
        "memory.limit_in_bytes": UNLIMITED_V1,
        "memory.usage_in_bytes": 900,
        "memory.stat": "total_cache 700\ntotal_inactive_file 200\nhierarchical_memory_limit 1000",
        "memory.swappiness": 60,
        "memory.memsw.limit_in_bytes": 1050,
        "memory.memsw.usage_in_bytes": 900,
    }
    cgroup = "5:cpu:/other\n4:hugetlb,memory:/pod/a\\x2db\n0::/\n"
    (limit,) = find(cgroup, "/pod/a\\134x2db", "cgroup cgroup rw,hugetlb,memory", files)
    assert (limit.size, limit.measure_room()) == (1000, 300)
    assert limit.measure_room(free_swap=5000) == 350


def test_no_limit_and_the_limit_of_another_cgroup_count_for_nothing(find, tmp_path):
    assert not find_memory_limits(tmp_path)
    assert not find("4:memory:/\n", "/", "cgroup x memory", {"memory.limit_in_bytes": UNLIMITED_V1})
    assert not find("0::/ours\n", "/theirs", "cgroup2 cgroup2 rw", {"memory.max": 1000})


def test_kills_are_counted_by_the_nearest_cgroup_that_has_a_counter(find, tmp_path):
    files = {"memory.events": "oom 9\noom_kill 9", "job/memory.events": "oom 3\noom_kill 2"}
    find("0::/job/step\n", "/", "cgroup2 cgroup2 rw", files)
    assert count_oom_kills(tmp_path) == 2


def test_kills_are_counted_in_a_container_that_sees_only_its_own_part(find, tmp_path):
    files = {"memory.oom_control": "oom_kill_disable 0\nunder_oom 0\noom_kill 4"}
    find("5:memory:/docker/abc\n", "/docker/abc", "cgroup cgroup rw,memory", files)
    assert count_oom_kills(tmp_path) == 4
    assert count_oom_kills(tmp_path / "no such process") == 0


@pytest.mark.parametrize(
    ("files", "count"),
    [
        ({"pod/cpu.max": "350000 100000", "pod/box/cpu.max": "max 100000"}, 3),
        ({"pod/box/cpu.max": "50000 100000"}, 1),
        ({"pod/box/cpu.max": "9900000 100000"}, 8),
        ({"pod/cpu.cfs_quota_us": 100000, "pod/cpu.cfs_period_us": 50000}, 2),
        ({"pod/cpu.cfs_quota_us": -1, "pod/cpu.cfs_period_us": 100000}, 8),
    ],
)
def test_a_quota_bounds_the_count_of_cpus(find, tmp_path, monkeypatch, files, count):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(8)))
    if "pod/box/cpu.max" in files:
        find("0::/pod/box\n", "/", "cgroup2 cgroup2 rw", files)
    else:
        find("3:cpu,cpuacct:/pod/box\n", "/", "cgroup cgroup rw,cpu,cpuacct", files)
    assert count_cpus(tmp_path) == count
