"""What a check makes of what it has seen."""

from dataclasses import asdict, replace

import pytest

from runtime.check import workers
from runtime.check.host_facts import read_rdma_rate
from runtime.check.judging import has_failed, judge
from runtime.check.judging_hosts import judge_hosts
from runtime.check.judging_jobs import compute_bus_bandwidth
from runtime.check.records import (
    Check,
    CheckJobRecord,
    CheckStep,
    HostLimits,
    HostRecord,
    Software,
    Status,
    StepResult,
    Survey,
    Versions,
)

GIB = 1 << 30
LIMITS = HostLimits(
    shm_free=64 * GIB,
    memory=1024 * GIB,
    cgroup_memory=None,
    locked_memory=None,
    descriptors=65536,
    rdma_devices=["mlx5_0"],
    kernel="6.8.0",
    variables={},
)
SOFTWARE = Software(
    python="3.11.9",
    torch="2.13.0+cu130",
    cryptography_error="",
    cuda="13.0",
    nccl="2.29.0",
    driver="580.65.06",
    gpus=["H100 (80 GiB)"] * 2,
    gpu_memory=160 * GIB,
    launcher_gpus=2,
    installed_gpus=2,
    pci_gpus=2,
    mask=None,
    cuda_error="",
)


def finished_job(ranks, values_by_step):
    job = CheckJobRecord(tuple(values_by_step), ranks, ended=True)
    for step, values in values_by_step.items():
        hosts = [host for host, count in ranks.items() for _ in range(count)]
        job.results += [StepResult(step, host, rank, values) for rank, host in enumerate(hosts)]
    return job


def all_reduce_job(ranks, seconds=0.001):
    measured = {"device": "cuda:0", "backend": "NCCL", "bytes": 10**8, "seconds": seconds}
    return finished_job(ranks, dict.fromkeys(workers.ALL_REDUCE_STEPS, measured))


def host(name, limits=None, seconds=0.001, slots=None, **software):
    values = {step: {"device": "cuda:0"} for step in workers.INSPECTION_STEPS}
    values[CheckStep.LIMITS] = asdict(replace(LIMITS, **(limits or {})))
    values[CheckStep.SOFTWARE] = asdict(replace(SOFTWARE, **software))
    values[CheckStep.CALL] = {"round_trip_s": 0.0001}
    return HostRecord(
        name,
        "ssh",
        slots,
        reached=True,
        versions=Versions("3.11.9", "2.13.0+cu130", "0.1.0"),
        inspection=finished_job({name: 2}, values),
        all_reduce=all_reduce_job({name: 2}, seconds),
    )


def cluster(*hosts):
    names = [host.name for host in hosts]
    calls = finished_job(dict.fromkeys(names, 1), {CheckStep.CALL: {"round_trip_s": 0.0003}})
    return Survey(list(hosts), calls, all_reduce_job(dict.fromkeys(names, 2)))


def remarks(survey):
    """Return all findings that are not ok. Failures and warnings must say what to do."""
    found = [finding for finding in judge(survey) if finding.status is not Status.OK]
    assert all(finding.advice for finding in found if finding.status is not Status.SKIPPED)
    return found


def cut_short(job, last_step, **changes):
    """Take away the results from `last_step` on."""
    kept = job.steps[: job.steps.index(last_step)]
    job.results = [result for result in job.results if result.step in kept]
    vars(job).update(changes)


def test_an_old_cryptography_is_named_with_what_to_install():
    error = "cryptography 44.0.0 is older than 47"
    (finding,) = remarks(cluster(host("a"), host("b", cryptography_error=error)))
    assert (finding.check, finding.host, finding.status) == (Check.VERSIONS, "b", Status.WARNING)
    assert error in finding.text
    assert "pip install --upgrade cryptography" in finding.advice


def test_a_healthy_cluster_passes_every_check_on_every_host():
    survey = cluster(host("a"), host("b"))
    survey.storage = finished_job({"a": 1, "b": 1}, {CheckStep.STORAGE: {"device": "cuda:0"}})
    findings = judge(survey)

    expected = [(check, name) for check in Check for name in "ab" if check is not Check.OTHERS]
    assert [(finding.check, finding.host) for finding in findings] == expected
    assert {finding.status for finding in findings} == {Status.OK}


NO_GPUS = {"gpus": [], "gpu_memory": 0}
ONE_GPU = {"gpus": ["H100 (80 GiB)"]}


@pytest.mark.parametrize(
    ("odd", "check", "status", "words"),
    [
        (NO_GPUS | {"cuda": "", "cuda_error": "not compiled"}, "GPUs", "failed", "with CUDA"),
        (NO_GPUS | {"cuda_error": "driver is too old"}, "GPUs", "failed", "update the driver"),
        (NO_GPUS | {"launcher_gpus": 0}, "GPUs", "failed", "--gpus all"),
        (NO_GPUS | {"launcher_gpus": 0, "mask": ""}, "GPUs", "warning", "other hosts have some"),
        (NO_GPUS | {"launcher_gpus": 0, "mask": "4,5"}, "GPUs", "failed", "the host has 2"),
        (ONE_GPU, "GPUs", "failed", "the driver has 2"),
        (ONE_GPU | {"launcher_gpus": 1}, "GPUs", "warning", "other hosts have 2 x H100"),
        ({"slots": 8}, "GPUs", "failed", "8 slots"),
        ({"launcher_gpus": 0}, "GPUs", "warning", "--hosts HOST:2"),
        ({"nccl": "2.30.0"}, "CUDA", "failed", "other hosts have CUDA 13.0, NCCL 2.29.0"),
        ({"nccl": ""}, "CUDA", "failed", "that has NCCL"),
        ({"driver": "590.1"}, "CUDA", "warning", "other hosts have driver 580.65.06"),
        ({"seconds": 0.01}, "all-reduce in a host", "warning", "half as fast"),
        ({"limits": {"shm_free": 64 << 20}}, "/dev/shm", "warning", "--shm-size"),
        ({"limits": {"cgroup_memory": 64 * GIB}}, "memory", "warning", "less than the GPUs"),
        ({"limits": {"locked_memory": 65536}}, "locked memory", "warning", "memlock"),
        ({"limits": {"descriptors": 1024}}, "descriptors", "warning", "ulimit -n"),
    ],
)
def test_the_odd_host_is_named_and_told_what_to_do(odd, check, status, words):
    survey = cluster(host("odd", **odd), host("a"), host("b"))

    (finding,) = remarks(survey)
    assert (finding.host, finding.check, finding.status) == ("odd", check, status)
    assert words in f"{finding.text} {finding.advice}"
    assert has_failed(judge(survey)) == (status == "failed")


def test_a_limit_on_locked_memory_matters_only_with_rdma():
    limits = {"locked_memory": 65536, "rdma_devices": []}
    assert remarks(Survey([host("a", limits)])) == []


@pytest.mark.parametrize(
    ("record", "check"),
    [
        ({"reached": False, "refusal": "Connection refused"}, Check.SSH),
        ({"reached": True, "refusal": "python 3.12.1 there"}, Check.VERSIONS),
        ({"reached": True, "versions": Versions("3.11.9", "", "0.1.0")}, Check.VERSIONS),
    ],
)
def test_an_unusable_host_has_one_failure(record, check):
    survey = cluster(host("a"), host("b"))
    survey.hosts.append(HostRecord("bad", "ssh", **record))

    found = [(finding.host, finding.check, finding.status) for finding in remarks(survey)]
    assert found == [("bad", check, Status.FAILED), ("bad", Check.OTHERS, Status.SKIPPED)]


def test_a_crash_fails_its_step_and_skips_only_the_later_ones():
    crashed = host("a")
    cut_short(crashed.inspection, CheckStep.TENSOR_CALL, failure="check-1 on a: SIGSEGV")

    failed, skipped = remarks(Survey([crashed]))
    assert (failed.check, failed.text) == (Check.TENSOR_CALL, "check-1 on a: SIGSEGV")
    assert (skipped.check, skipped.status) == (Check.CHECKPOINT, Status.SKIPPED)


def test_the_error_of_one_rank_fails_the_step():
    record = host("a")
    record.inspection.results[-1] = StepResult(CheckStep.CHECKPOINT, "a", 1, error="other bits")

    (finding,) = remarks(Survey([record]))
    assert (finding.status, finding.text) == (Status.FAILED, "rank 1: other bits")


def test_a_warning_of_a_save_is_shown():
    record = host("a")
    values = {"device": "cuda:1", "warnings": ["cannot pin"]}
    record.inspection.results[-1] = StepResult(CheckStep.CHECKPOINT, "a", 1, values)

    (finding,) = remarks(Survey([record]))
    assert (finding.status, finding.text) == (Status.WARNING, "cannot pin")


@pytest.mark.parametrize("job", ["inspection", "all_reduce"])
def test_a_job_that_fails_after_its_last_result_has_failed(job):
    record = host("a")
    getattr(record, job).failure = "check-0 on a: SIGABRT"

    (finding,) = remarks(Survey([record]))
    assert finding.status is Status.FAILED
    assert "SIGABRT" in finding.text


@pytest.mark.parametrize(
    ("step", "words", "advice"),
    [
        (CheckStep.GROUP, "did not form", "No rank has said where"),
        (CheckStep.ALL_REDUCE, "the all-reduce hangs", "--iface"),
    ],
)
def test_a_hang_between_hosts_says_how_far_it_got(step, words, advice):
    survey = cluster(host("a"), host("b"))
    changes = {"failure": "no result", "timed_out": True, "nccl_warning": "NCCL WARN socket"}
    cut_short(survey.all_reduce_between, step, **changes)

    first, second, *skipped = remarks(survey)
    assert [finding.status for finding in skipped] == [Status.SKIPPED] * 2
    assert first.check is second.check is Check.ALL_REDUCE_BETWEEN
    assert words in first.text
    assert "NCCL WARN socket" in first.text
    assert advice in first.advice


@pytest.mark.parametrize(
    ("stage", "step", "advice"),
    [
        ("store", "meeting the other ranks at a:29500", "The ranks meet by TCP"),
        ("gloo", "connecting to the other ranks with gloo", "GLOO_SOCKET_IFNAME"),
        ("nccl", "connecting to the other ranks with NCCL", "NCCL_IB_DISABLE"),
    ],
)
def test_the_advice_is_for_the_step_that_the_process_group_names(stage, step, advice):
    survey = cluster(host("a"), host("b"))
    failure = f"after 90 s (RUNTIME_PROCESS_GROUP_START_TIMEOUT_S) it is still {step}"
    cut_short(
        survey.all_reduce_between,
        CheckStep.GROUP,
        failure=failure,
        group_stage=stage,
        group_timed_out=True,
    )

    finding, *_ = remarks(survey)
    assert finding.text == failure
    assert advice in finding.advice
    assert "--step-timeout" in finding.advice
    assert ("NCCL" in finding.advice) == ("NCCL" in step)


@pytest.mark.parametrize(
    ("step", "words", "advice"),
    [
        (CheckStep.WEIGHTS, "the transfer hangs", "open all TCP ports"),
        (CheckStep.WEIGHTS_DURING_ALL_REDUCE, "hangs while all-reduces run", "wait=ROLE"),
    ],
)
def test_a_transfer_that_hangs_is_not_blamed_on_the_all_reduce(step, words, advice):
    survey = cluster(host("a"), host("b"))
    cut_short(survey.all_reduce_between, step, failure="no result", timed_out=True)

    first, second = remarks(survey)
    assert first.check is second.check is Check.WEIGHTS_BETWEEN
    assert first.text.endswith(words)
    assert advice in first.advice


def test_a_transfer_is_shown_with_its_speed():
    findings = judge(cluster(host("a"), host("b")))

    finding = next(finding for finding in findings if finding.check is Check.WEIGHTS_BETWEEN)
    assert (finding.text, finding.value) == ("NCCL, 95 MiB, bit for bit", pytest.approx(100))


def test_weights_that_went_by_gloo_between_gpus_are_a_warning():
    survey = cluster(host("a"), host("b"))
    for result in survey.all_reduce_between.results:
        result.values["backend"] = "gloo"

    first, second = remarks(survey)
    assert first.check is second.check is Check.WEIGHTS_BETWEEN
    assert (first.status, first.text) == (Status.WARNING, "gloo, 95 MiB, bit for bit")


@pytest.mark.parametrize(("seconds", "is_slow"), [(0.029, False), (0.031, True)])
def test_an_all_reduce_below_a_tenth_of_the_links_rate_is_a_warning(seconds, is_slow):
    survey = cluster(host("a", limits={"rdma_gigabits": 400}), host("b"))
    survey.all_reduce_between = all_reduce_job({"a": 2, "b": 2}, seconds)

    warnings = [(each.host, each.text.partition("MiB, ")[2]) for each in remarks(survey)]
    assert warnings == ([("a", "less than a tenth of the link's 50 GB/s")] if is_slow else [])


def test_the_links_rate_is_that_of_the_slowest_active_port(tmp_path):
    assert read_rdma_rate(tmp_path) == 0
    ports = {
        "mlx5_0": ("4: ACTIVE", "400 Gb/sec (4X NDR)"),
        "mlx5_1": ("4: ACTIVE", "100 Gb/sec (4X EDR)"),
        "mlx5_2": ("1: DOWN", "2.5 Gb/sec (1X SDR)"),
    }
    for device, (state, rate) in ports.items():
        port = tmp_path / device / "ports" / "1"
        port.mkdir(parents=True)
        (port / "state").write_text(f"{state}\n")
        (port / "rate").write_text(f"{rate}\n")
    assert read_rdma_rate(tmp_path) == 100


def test_a_step_that_was_interrupted_has_not_failed():
    record = host("a")
    cut_short(record.all_reduce, CheckStep.GROUP, ended=False)

    assert [finding.status for finding in remarks(Survey([record]))] == [Status.SKIPPED] * 2


@pytest.mark.parametrize(("ranks", "expected"), [(1, 0), (2, 100), (8, 175)])
def test_bus_bandwidth_is_that_of_nccl_tests(ranks, expected):
    assert compute_bus_bandwidth(10**9, 0.01, ranks) == pytest.approx(expected)


def test_a_result_is_found_behind_other_output():
    result = StepResult(CheckStep.CALL, "a", 3, {"round_trip_s": 0.5})

    assert StepResult.from_line("[check 3] NCCL INFO unfinished" + result.to_line()) == result
    assert StepResult.from_line("[check 3] NCCL INFO {}") is None


@pytest.mark.parametrize(
    ("hosts", "nccl", "words"),
    [
        (1, "2.32.3", ["room to send weights to 1 engine "]),
        (2, "2.30.7", ["to 3 engines", "264 MiB", "GPUs for 8", "Give it 3 GiB"]),
        (20, "2.32.3", ["528 MiB", "GPUs for 64", "Give it 34 GiB", "--shm-size=34g"]),
    ],
)
def test_the_advice_on_shm_grows_with_the_engines_of_other_hosts(hosts, nccl, words):
    software = {"gpus": ["H100 (80 GiB)"] * 8, "nccl": nccl}
    records = [host(str(number), {"shm_free": GIB}, **software) for number in range(hosts)]

    finding = next(each for each in judge_hosts(records) if each.check is Check.SHM)
    assert finding.status is (Status.OK if hosts == 1 else Status.WARNING)
    for each in words:
        assert each in f"{finding.text} {finding.advice}"
