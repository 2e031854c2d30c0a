"""`python -m runtime` where no job runs: its messages, its exit codes, and stored records."""

from __future__ import annotations

import json
import os
import shutil
from datetime import UTC, datetime
from pathlib import Path

import pytest

from runtime.cli import main
from runtime.control.failures import Death
from runtime.status import jobs
from runtime.status.records import JobHost, JobRecord
from runtime.status.report import Outcome


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))


def ended(
    tmp_path: Path, outcome: Outcome | None, job_id: str = "j1", host: JobHost | None = None
) -> None:
    """A job of two ranks that has ended so; None: without a word."""
    logs = tmp_path / "logs" / job_id
    for rank in (0, 1):
        (logs / "attempt_0" / "t" / str(rank)).mkdir(parents=True)
        path = logs / "attempt_0" / "t" / str(rank) / "stdout.log"
        path.write_text(f"one {rank}\ntwo {rank}\n")
    now = datetime.now(UTC).timestamp()
    host = host or JobHost("h", str(logs), ranks=(("t", 0), ("t", 1)), machine=os.uname().nodename)
    job = JobRecord(job_id, "train", now, (host,), "@agent-0.a")
    jobs.register(job)
    if outcome is not None:
        jobs.remember_outcome(job, outcome)


@pytest.mark.parametrize(
    "words", [[], ["stat"], ["logs", "-n", "x"], ["logs", "--stdout", "--stderr"], ["list", "j1"]]
)
def test_what_is_not_understood_is_a_usage_error(words: list[str]) -> None:
    with pytest.raises(SystemExit) as exit:
        main(words)
    assert exit.value.code == 2


def test_without_jobs_it_says_so(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["list"]) == 0
    assert "no job was launched from here" in capsys.readouterr().err
    for command in ("status", "logs", "stop"):
        assert main([command]) == 1
        assert capsys.readouterr().err.startswith(
            "runtime: error: no job was launched from here by this user"
        )
    assert main(["list", "--json"]) == 0
    assert json.loads(capsys.readouterr().out) == []


def test_an_ended_job_is_remembered(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    failure = Death("t-1", "t", 1, "h", 7, signal=9, cause="SIGKILL")
    ended(tmp_path, Outcome(137, "failed", failures=(failure,)))
    assert main(["status", "train"]) == 0
    shown = capsys.readouterr().out
    assert "job j1 (train): failed 0 s ago\n" in shown
    assert "first      t rank 1 on h, pid 7\n" in shown, "the box of the launcher"
    assert "exit code  137\n" in shown
    assert main(["status", "--watch", "--json"]) == 0, "there is nothing to wait for"
    assert json.loads(capsys.readouterr().out)["exit_code"] == 137
    assert main(["stop"]) == 0
    assert "has ended before: t-1 on h: SIGKILL" in capsys.readouterr().err
    assert main(["list"]) == 0
    assert capsys.readouterr().out.splitlines()[1].split()[:3] == ["j1", "train", "failed"]


def test_a_stopped_job_is_shown_as_stopped_and_stays_failed_for_scripts(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    ended(tmp_path, Outcome(130, "stopped by Ctrl-C"))
    for command in ("status", "list"):
        assert main([command]) == 0
        shown = capsys.readouterr().out
        assert "stopped" in shown.split()
        assert "failed" not in shown.split()
        assert main([command, "--json"]) == 0
        assert '"stage": "failed"' in capsys.readouterr().out


def test_without_a_command_the_commands_are_listed(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        main([])
    assert {"launch", "status", "logs", "stop"} <= set(capsys.readouterr().out.split())


def test_the_logs_of_an_ended_job_are_read(
    tmp_path: Path, capfdbinary: pytest.CaptureFixture[bytes]
) -> None:
    ended(tmp_path, Outcome(0, "finished"))
    assert main(["logs", "-f", "-n", "1"]) == 0
    assert sorted(capfdbinary.readouterr().out.splitlines()) == [b"[t 0] two 0", b"[t 1] two 1"]
    assert main(["logs", "-n", "all", "--rank", "1", "--json"]) == 0
    lines = [json.loads(line) for line in capfdbinary.readouterr().out.splitlines()]
    assert [(line["rank"], line["line"]) for line in lines] == [(1, "one 1"), (1, "two 1")]


def test_a_role_that_printed_nothing_is_not_passed_over(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    ended(tmp_path, Outcome(0, "finished"))
    assert main(["logs", "--role", "trainer"]) == 0
    shown = capsys.readouterr()
    assert (shown.out, shown.err) == ("", "runtime: job j1 has printed nothing of that kind\n")


def test_logs_that_are_not_here_are_said_to_be_elsewhere(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    ended(tmp_path, Outcome(0, "finished"))
    os.rename(tmp_path / "logs", tmp_path / "elsewhere")
    assert main(["logs"]) == 1
    told = f"no (more) output of h: there is no directory {tmp_path / 'logs' / 'j1'}"
    assert told in capsys.readouterr().err


def test_a_job_that_left_no_word_is_lost(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    ended(tmp_path, None)
    assert main(["status"]) == 1
    assert "job j1 (train): lost\n" in capsys.readouterr().out
    assert main(["stop"]) == 1
    assert "job j1 is lost: its control plane is gone" in capsys.readouterr().err
    assert main(["stop", "--force"]) == 0, "there is nothing to kill"
    assert "nothing of it is left on h" in capsys.readouterr().out
    assert main(["list"]) == 0
    assert "lost" in capsys.readouterr().out, "and that is no stop"


def test_a_job_whose_hosts_cannot_be_asked_is_unknown(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    ended(tmp_path, None, host=JobHost("h", "/nowhere/j1", ranks=(("t", 0),)))
    assert main(["list"]) == 0
    out, err = capsys.readouterr()
    assert "unknown" in out
    assert "`status JOB` says why" in err
    assert main(["status"]) == 1
    reason = "h cannot be asked (no way there is known); whether the job runs is not known"
    assert f"reason     {reason}\n" in capsys.readouterr().out
    assert main(["logs"]) == 1
    assert capsys.readouterr().err == "runtime: no (more) output of h: no way there is known\n"
    assert main(["stop", "--force", "--json"]) == 1
    out, err = capsys.readouterr()
    words = "no way there is known; what is left there is not known"
    assert err.endswith(f"runtime: h: {words}\n")
    assert json.loads(out)["left"] == {"h": [words]}


def test_old_jobs_are_forgotten_and_those_that_may_run_later(tmp_path: Path) -> None:
    ended(tmp_path, None, "old")
    jobs.remember_outcome(
        jobs.read("old"), Outcome(), ended_at=jobs.read("old").started - 15 * 86400
    )
    ended(tmp_path, None, "far", JobHost("h", "/nowhere"))
    for job in jobs.list_known()[0]:
        jobs.register(job._replace(started=job.started - 15 * 86400))
    ended(tmp_path, Outcome(), "new")
    assert main(["list"]) == 0
    assert [job.job_id for job in jobs.list_known()[0]] == ["new", "far"]


def test_a_job_that_ran_for_weeks_is_listed_after_its_end(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    ended(tmp_path, Outcome())
    job = jobs.read("j1")
    jobs.register(job._replace(started=job.started - 15 * 86400))
    assert main(["list"]) == main(["status", "j1"]) == 0
    assert "j1   train  finished" in capsys.readouterr().out


def test_the_files_of_format_1_are_read(capsys: pytest.CaptureFixture[str]) -> None:
    folder = Path(
        shutil.copytree(Path(__file__).parent / "status" / "format1", jobs.find_folder("j1"))
    )
    folder.chmod(0o700)
    (folder / "endpoint.json").chmod(0o600)
    assert jobs.read("j1").hosts[0].machine == "node1"
    assert main(["status", "j1"]) == 0
    out = capsys.readouterr().out
    for words in ("default rank 0 on localhost", "ValueError: boom", "exit code  1"):
        assert words in out


def test_files_that_are_not_believed_are_named_and_the_rest_is_listed(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    ended(tmp_path, Outcome(0, "finished"), "good")
    ended(tmp_path, Outcome(0, "finished"), "bad")
    (tmp_path / ".runtime" / "jobs" / "bad" / "endpoint.json").chmod(0o644)
    assert main(["list"]) == 0
    out, err = capsys.readouterr()
    assert "good" in out
    assert "bad" not in out
    assert "is refused as unsafe: its mode is 0644" in err
    assert main(["stop", "bad"]) == 1


def test_several_jobs_of_a_beginning_are_listed(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    for job_id in ("j-1", "j-2"):
        ended(tmp_path, Outcome(0, "finished"), job_id)
    assert main(["status", "j-"]) == 1
    err = capsys.readouterr().err
    assert "means several jobs" in err
    assert "--job" in err
    assert "j-1" in err
    assert "j-2" in err
