"""The job's private folder: short, ours alone, gone at the end."""

from __future__ import annotations

import asyncio
import os
import socket
from pathlib import Path

import pytest

from runtime.base.concurrency import aio
from runtime.errors import ConfigError
from runtime.processes import disks, jobdir
from runtime.processes.jobdir import choose_job_dir, make_job_dir, remove_job_dir

FALLBACK = f"/tmp/runtime-{os.getuid()}/abcd1234"


def test_the_folder_that_the_user_names_is_used_but_not_that_of_the_login() -> None:
    base = os.environ["RUNTIME_TMPDIR"]
    assert choose_job_dir("a", {"RUNTIME_TMPDIR": base}) == f"{base}/runtime-{os.getuid()}/a"
    assert choose_job_dir("abcd1234", {"XDG_RUNTIME_DIR": base, "TMPDIR": base}) == FALLBACK


@pytest.mark.parametrize("base", ["", "relative", "/no/such/folder", "/tmp/" + "long" * 30])
def test_else_a_short_one_of_our_own(base: str) -> None:
    assert choose_job_dir("abcd1234", {"RUNTIME_TMPDIR": base}) == FALLBACK


def test_a_name_that_another_user_has_taken_is_passed_over(monkeypatch: pytest.MonkeyPatch) -> None:
    login_folder = os.environ["RUNTIME_TMPDIR"]
    env = {"XDG_RUNTIME_DIR": login_folder}
    own_name = f"runtime-{os.getuid()}"
    foreign_status = os.stat_result((0o40700, 0, 0, 1, os.getuid() + 1, 0, 0, 0, 0, 0))
    taken = [f"/tmp/{own_name}"]
    lstat = os.lstat
    # The real folders are shared with the machine's other jobs.
    monkeypatch.setattr(os, "lstat", lambda path: foreign_status if path in taken else lstat(path))
    assert choose_job_dir("a", env) == f"/var/tmp/{own_name}/a"

    taken += [f"/var/tmp/{own_name}", f"/dev/shm/{own_name}"]
    assert choose_job_dir("a", env) == f"{login_folder}/{own_name}/a"


def test_a_folder_is_private_and_removed_with_what_is_in_it(tmp_path: Path) -> None:
    path = tmp_path / "runtime-1" / "job"
    make_job_dir(str(path))
    assert path.stat().st_mode & 0o777 == 0o700
    (path / "socket").write_text("")
    remove_job_dir(str(path))
    assert not path.exists()
    assert tmp_path.exists()
    remove_job_dir(str(path))


def test_a_shared_folder_that_others_can_enter_is_refused(tmp_path: Path) -> None:
    above = tmp_path / f"runtime-{os.getuid()}"
    above.mkdir(mode=0o755)
    above.chmod(0o755)
    with pytest.raises(ConfigError, match=r"not a private folder.*755"):
        make_job_dir(str(above / "job"))


def test_the_folder_above_goes_with_the_last_job(tmp_path: Path) -> None:
    above = tmp_path / f"runtime-{os.getuid()}"
    make_job_dir(str(above / "one"))
    make_job_dir(str(above / "two"))
    remove_job_dir(str(above / "one"))
    assert (above / "two").exists()
    remove_job_dir(str(above / "two"))
    assert not above.exists()


def test_what_dead_jobs_left_long_ago_is_removed_and_nothing_else(tmp_path: Path) -> None:
    above = tmp_path / f"runtime-{os.getuid()}"
    for name in ("dead", "alive", "young"):
        make_job_dir(str(above / name))
    (above / "dead" / "other").write_text("")
    (above / "dead" / "held.7.1").symlink_to("s3://bucket/steps")
    with socket.socket(socket.AF_UNIX) as gone, socket.socket(socket.AF_UNIX) as listening:
        gone.bind(str(above / "dead" / "agent"))
        listening.bind(str(above / "alive" / "agent"))
        listening.listen()
        for name in ("dead", "alive"):
            os.utime(above / name, (1.0, 1.0))
        make_job_dir(str(above / "new"))
    assert sorted(os.listdir(above)) == ["alive", "new", "young"]


def test_a_folder_that_is_there_already_is_an_error_naming_it(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=str(tmp_path)):
        make_job_dir(str(tmp_path))


@pytest.mark.may_block
async def test_a_jobs_files_and_its_temporary_record_never_grow_old(tmp_path, monkeypatch) -> None:
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    record = Path(disks.list_homes()[-1], "jobs", "j", "job.json")
    flag = tmp_path / "job" / "0.serving"
    for path in (record, flag):
        path.parent.mkdir(parents=True)
        path.symlink_to("nowhere")
    paths = [record, flag, flag.parent]
    for path in paths:
        os.utime(path, (1, 1), follow_symlinks=False)
    keeping = disks.keep_from_cleaners(str(flag.parent), "j", interval_s=0.01)
    async with asyncio.timeout(30), aio.background(keeping, "files"):
        while any(path.lstat().st_mtime == 1 for path in paths):  # noqa: ASYNC110
            await asyncio.sleep(0.01)


def test_a_job_starts_while_another_removes_their_parent(tmp_path, monkeypatch) -> None:
    def make_and_lose(path):
        monkeypatch.undo()
        os.mkdir(path)
        remove_job_dir(f"{path}/other")

    monkeypatch.setattr("runtime.processes.jobdir.make_private", make_and_lose)
    folder = tmp_path / f"runtime-{os.getuid()}" / "job"
    make_job_dir(str(folder))
    assert folder.is_dir()


def test_outside_files_go_with_their_worker_or_else_with_the_job(tmp_path: Path) -> None:
    job_dir = tmp_path / "job"
    job_dir.mkdir()
    first, second, gone = (tmp_path / name for name in ("first", "second", "gone"))
    first.touch()
    second.touch()
    for worker, file in [("a", gone), ("a", first), ("a", first), ("b", second)]:
        jobdir.remove_with_worker(f"ipc://{job_dir}/{worker}", str(file))

    jobdir.remove_worker_files(f"ipc://{job_dir}/a")
    assert sorted(tmp_path.iterdir()) == [job_dir, second]
    remove_job_dir(str(job_dir))
    assert not list(tmp_path.iterdir())
