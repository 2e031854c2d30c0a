"""The files that jobs are found by: who may have written them, which job is meant, how it ended."""

from __future__ import annotations

import json
import os
import shutil
import socket
from functools import partial
from pathlib import Path

import pytest

from runtime.errors import ConfigError, MisuseError
from runtime.processes import jobdir
from runtime.processes.disks import run_in_home
from runtime.status import jobs
from runtime.status.outcome import store_outcome
from runtime.status.records import EndedJob, JobHost, JobRecord, RemoteShell
from runtime.status.report import Outcome
from tests.unit.status.job_files import endpoint, home

__all__ = ["home"]  # These are fixtures.


@pytest.mark.may_block
async def test_a_home_that_ignores_modes_gives_way_to_the_temporary_folder(
    home: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    (home / "j1").mkdir(parents=True)
    (home / "j1").chmod(0o755)
    monkeypatch.setattr(os, "chmod", lambda path, mode: None)
    await run_in_home(partial(jobs.register, endpoint()))
    assert jobs.read("j1") == endpoint()


def test_an_embedded_job_is_found_while_its_agent_lives_and_after_a_launched_one_that_runs(
    tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    parent = tmp_path_factory.mktemp("j")
    parent.chmod(0o700)
    monkeypatch.setattr(jobdir, "choose_job_dir", lambda token, env: f"{parent}/{token}")
    host = JobHost("h1", "", machine=socket.gethostname(), job_dir=f"{parent}/1")
    launched = endpoint("launched", hosts=(host,))
    embedded = endpoint("embedded", started=200.0, embedded_hosts=("h1", "h2"))
    jobs.register(launched)
    jobs.register(embedded, home=f"{parent}/2")
    os.mkdir(host.job_dir)

    with socket.socket(socket.AF_UNIX) as agent, socket.socket(socket.AF_UNIX) as launched_agent:
        agent.bind(jobdir.locate_admin_socket(f"{parent}/2"))
        agent.listen()
        assert jobs.find_likeliest(None) == embedded
        launched_agent.bind(jobdir.locate_admin_socket(host.job_dir))
        launched_agent.listen()
        assert jobs.find_likeliest(None) == launched
    assert jobs.list_known() == ([launched], [])


def test_a_registered_job_is_read_back_as_it_was(home: Path) -> None:
    way = RemoteShell("/py", ("ssh", "--", "h2"))
    host = JobHost("h2", "~/logs", (7, 99), (("t", 0), ("t", 1)), way)
    written = endpoint(detached=True, shutdown_timeout_s=3.0, hosts=(host,))
    jobs.register(written)
    assert jobs.read("j1") == written
    assert (home / "j1").stat().st_mode & 0o777 == 0o700
    assert (home / "j1" / "endpoint.json").stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize("mode", [0o644, 0o640, 0o602])
def test_a_file_that_others_can_read_or_write_is_refused(home: Path, mode: int) -> None:
    jobs.register(endpoint())
    os.chmod(home / "j1" / "endpoint.json", mode)
    with pytest.raises(ConfigError, match=f"mode is {mode:04o}"):
        jobs.read("j1")
    assert jobs.list_known()[0] == []
    with pytest.raises(MisuseError, match="refused as unsafe"):
        jobs.find_matching(None)


def test_a_folder_that_others_can_look_into_is_refused(home: Path) -> None:
    jobs.register(endpoint())
    os.chmod(home / "j1", 0o755)
    with pytest.raises(ConfigError, match="mode is 0755"):
        jobs.find_matching("j1")


def test_a_link_is_not_followed(home: Path, tmp_path: Path) -> None:
    for name in ("j1", "j2"):
        jobs.register(endpoint(name))
        (home / name).rename(tmp_path / name)
    (home / "j1").symlink_to(tmp_path / "j1")
    (home / "j2").mkdir(mode=0o700)
    (home / "j2" / "endpoint.json").symlink_to(tmp_path / "j2" / "endpoint.json")
    with pytest.raises(ConfigError, match="j1 is refused as unsafe: it is not a regular file"):
        jobs.read("j1")
    with pytest.raises(ConfigError, match="Too many levels of symbolic links"):
        jobs.read("j2")


def test_a_pipe_in_the_place_of_a_file_is_not_waited_for(home: Path) -> None:
    jobs.register(endpoint())
    (home / "j1" / "endpoint.json").unlink()
    os.mkfifo(home / "j1" / "endpoint.json", 0o600)
    with pytest.raises(ConfigError, match="it is not a regular file"):
        jobs.read("j1")


def test_what_an_agent_says_before_it_has_a_log_is_for_this_user_only(
    home: Path, tmp_path: Path
) -> None:
    jobs.open_agent_log("j1").close()
    assert (home / "j1" / "agent.log").stat().st_mode & 0o777 == 0o600
    assert (home / "j1").stat().st_mode & 0o777 == 0o700
    (home / "j1" / "agent.log").unlink()
    (home / "j1" / "agent.log").symlink_to(tmp_path / "elsewhere")
    with pytest.raises(OSError, match="symbolic"):
        jobs.open_agent_log("j1")
    assert not (tmp_path / "elsewhere").exists()


def test_a_file_that_was_put_into_the_folder_of_another_job_is_not_taken(home: Path) -> None:
    jobs.register(endpoint())
    (home / "j1").rename(home / "j2")
    with pytest.raises(ConfigError, match="it is of job 'j1'"):
        jobs.read("j2")


@pytest.mark.parametrize("text", ["", "[]", "{}", '{"security": 3}', "{'a'", None])
def test_a_file_that_is_no_endpoint_says_so(home: Path, text: str | None) -> None:
    jobs.register(endpoint())
    if text is None:
        text = (home / "j1" / "endpoint.json").read_text().replace("100.0", '"yesterday"')
    (home / "j1" / "endpoint.json").write_text(text)
    with pytest.raises(ConfigError, match="is no endpoint file"):
        jobs.read("j1")


def test_jobs_are_found_by_id_by_prefix_and_by_name_the_newest_first() -> None:
    for number, job_id in enumerate(("a", "ab", "cd")):
        jobs.register(endpoint(job_id, started=number, name=f"n{number % 2}"))
    found = [[job.job_id for job in jobs.find_matching(which)] for which in ("a", "c", "n0", None)]
    assert found == [["a"], ["cd"], ["cd", "a"], ["cd", "ab", "a"]]


def test_without_any_job_it_says_so() -> None:
    with pytest.raises(MisuseError, match="no job was launched"):
        jobs.find_matching(None)


def test_how_a_job_ended_is_found_in_its_logs_or_beside_its_endpoint(
    home: Path, tmp_path: Path
) -> None:
    job = endpoint(hosts=(JobHost("h1", str(tmp_path)),))
    jobs.register(job)
    assert jobs.read_outcome(job) is None
    store_outcome(Outcome(69, "lost a host", "j1", log_dir=str(home / "j1")), job.peer)
    ended = jobs.read_outcome(job)
    assert ended is not None
    assert (ended.code, ended.stage) == (69, "failed")
    store_outcome(Outcome(0, "finished", "j1", log_dir=str(tmp_path)), job.peer)
    ended = jobs.read_outcome(job)
    assert ended is not None
    assert (ended.code, ended.stage) == (0, "finished")
    again = job._replace(peer="@agent-0.cd")
    jobs.register(again)
    assert jobs.read_outcome(again) is None, "that was an earlier job of the id"


def test_what_a_host_told_of_the_end_is_remembered_with_its_time(home: Path) -> None:
    job = endpoint()
    jobs.register(job)
    jobs.remember_outcome(job, Outcome(69, "lost a host", "j1", log_dir="/there"), 1234.5)
    jobs.remember_outcome(job, Outcome(0, "finished"), 2345.0)
    assert jobs.read_outcome(job) == EndedJob(
        Outcome(69, "lost a host", "j1", log_dir="/there"), 1234.5
    )


def test_a_home_that_cannot_be_written_is_named(tmp_path: Path) -> None:
    (tmp_path / ".runtime").write_text("a file")
    with pytest.raises(OSError, match="runtime/jobs"):
        jobs.register(endpoint())


def test_output_belongs_to_the_host_of_its_attempt_once_the_record_knows_the_worker() -> None:
    first = JobHost("h1", "", ranks=(("t", 0),))
    later = JobHost("h2", "", ranks=(("t", 0),), since={"t-0": 2})
    job = JobRecord("j", "train", 0.0, (first, later), "")
    assert [job.find_host_of("t", 0, attempt) for attempt in range(4)] == ["h1", "h1", "h2", "h2"]
    assert job.find_host_of("t", 1, 0) is None


def test_what_is_learned_of_hosts_never_replaces_the_file_of_the_master(home: Path) -> None:
    first = endpoint()
    jobs.register(first)
    written = (home / "j1" / "endpoint.json").read_bytes()
    joined = JobHost("h3", "", joined=True)
    jobs.extend(first._replace(hosts=(*first.hosts, joined)))
    assert jobs.read("j1").host_names == ["h1", "h2", "h3"]
    assert (home / "j1" / "endpoint.json").read_bytes() == written

    working = joined._replace(ranks=(("t", 0),))
    newer = first._replace(hosts=(first.hosts[0]._replace(lost=True), first.hosts[1], working))
    jobs.register(newer)
    assert jobs.read("j1") == newer


def test_what_was_learned_of_an_earlier_job_of_the_id_does_not_count(home: Path) -> None:
    earlier = endpoint()
    assert jobs.register_or_extend(earlier, "")
    assert not jobs.register_or_extend(earlier._replace(hosts=earlier.hosts * 2), "")
    later = endpoint(peer="@agent-0.cd")
    assert jobs.register_or_extend(later, "")
    assert jobs.read("j1") == later


@pytest.mark.parametrize(("sample", "is_open"), [("format1", False), ("format2", True)])
def test_a_record_of_an_earlier_format_is_of_the_first_version(
    home: Path, sample: str, is_open: bool
) -> None:
    shutil.copytree(Path(__file__).parent / sample, home / "j1").chmod(0o700)
    (home / "j1" / "endpoint.json").chmod(0o600)
    job = jobs.read("j1")
    assert (job.version, job.is_open, job.hosts[0].machine) == ("0.1.0", is_open, "node1")
    jobs.register(job)
    assert json.loads((home / "j1" / "endpoint.json").read_text())["format"] == 3
    assert jobs.read("j1") == job


def test_a_record_that_a_later_version_has_made_unreadable_names_that_version(home: Path) -> None:
    jobs.register(endpoint())
    (home / "j1" / "endpoint.json").write_text('{"format": 9, "version": "9.0.0"}')
    with pytest.raises(ConfigError, match=r"job j1 has peer-runtime 9\.0\.0, but this program has"):
        jobs.read("j1")
