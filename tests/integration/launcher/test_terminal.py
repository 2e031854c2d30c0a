"""What a user at a terminal types and sees: input, breakpoints, signals, names, metrics."""

import json
import os
import signal
import socket
import sys
import textwrap

import pytest

from tests.support.screen import box

WAITS = """
    import os, time, runtime, numpy
    me = runtime.current_worker()
    me.report(step=7, loss=numpy.float32(0.25), text="no number")
    me.report(grad=float("nan"))
    stop = me.stop_event
    open("up" + me.job_info.job_id, "w")
    print("waiting")
    stop.wait(100)
    time.sleep(float(os.environ.get("SAVING", 0)))
    print("saved")
"""


@pytest.mark.parametrize(
    ("options", "rank"), [("", 0), ("--start-method spawn --stdin default-1", 1)]
)
def test_one_worker_reads_on_where_the_shell_has_stopped(write, shell, options, rank):
    write("t.py", "import sys; print(sys.stdin.read().split())")
    write("data", "a\nb\nc")
    out = shell(f"(read first; peer-runtime launch -q -n 2 {options} t.py) < data")
    assert set(out.splitlines()) == {f"[default {rank}] ['b', 'c']", f"[default {1 - rank}] []"}


def test_rank_0_stops_at_a_breakpoint_and_the_others_go_on(write, launch):
    job = launch("-n", "2", write("t.py", "x = 6\nbreakpoint()\nprint('x is', x)"), terminal=True)
    job.wait_for_text("[default-0] (Pdb) ")
    job.wait_for_text("x is 6")
    job.type("x = x * 7\nc\n")
    assert job.wait() == 0
    assert "x is 42" in job.out
    assert "launch with RUNTIME_PDB=1" in job.out


def test_ctrl_c_at_a_breakpoint_ends_the_worker_in_order(write, launch):
    script = "import atexit\natexit.register(print, 'in order')\nbreakpoint()\nx = 1"
    job = launch("-n", "1", write("t.py", script), terminal=True)
    job.wait_for_text("(Pdb) ")
    job.press_ctrl_c()
    assert job.wait() == 130
    assert "in order" in job.out, job.describe()


@pytest.mark.parametrize("closed", ["<&-", ">&-", "2>&-", "<&- >&- 2>&-"])
def test_closed_streams_do_no_harm(write, shell, closed):
    write("t.py", "print('hello')")
    out = shell(f"peer-runtime launch t.py {closed}; peer-runtime list {closed}; peer-runtime logs")
    assert out.endswith("[default 0] hello\n")


@pytest.mark.parametrize(
    ("number", "whom"), [(signal.SIGUSR1, slice(1)), (signal.SIGUSR2, slice(1, None))]
)
def test_a_schedulers_warning_leaves_time_to_save_whichever_processes_get_it(
    write, launch, number, whom
):
    job = launch("-n", "2", write("t.py", WAITS), env={"SAVING": "2.5"})
    job.wait_for_text("waiting", 2)
    for process in job.processes()[whom] * 2:
        os.kill(process.pid, number)
    assert (job.wait(), job.out.count("saved")) == (128 + number, 2), job.describe()
    assert "again: kill" not in job.err
    job.assert_nothing_left()


def test_a_scripts_own_handler_gets_the_schedulers_warning(write, launch):
    own = "import signal\nsignal.signal(signal.SIGUSR1, lambda *_: print('warned'))\n"
    job = launch(write("t.py", own + textwrap.dedent(WAITS)), env={"SAVING": "0"})
    job.wait_for_text("waiting")
    job.signal(signal.SIGUSR1)
    assert (job.wait(), job.out.count("warned"), job.out.count("saved")) == (138, 1, 1)


@pytest.mark.parametrize(
    ("limit", "saving", "said"), [(30, 1, "saved"), (1, 99, "not stopped within 1 s")]
)
def test_the_program_of_a_shell_wrapper_has_its_time_to_save(write, launch, limit, saving, said):
    script = write(
        "t.py",
        f"""
        import signal, time
        signal.pthread_sigmask(signal.SIG_BLOCK, [15])
        print("waiting"), signal.sigwait([15]), time.sleep({saving}), print("saved")""",
    )
    job = launch(
        f"--shutdown-timeout={limit}",
        "--no-python",
        "bash",
        "-c",
        f"{sys.executable} {script}; echo next",
    )
    job.wait_for_text("waiting")
    job.signal(signal.SIGTERM)
    assert (job.wait(), said in job.out + job.err, "next" in job.out) == (143, True, False), (
        job.describe()
    )
    job.assert_nothing_left()


def test_ctrl_c_as_soon_as_there_is_an_agent_is_told_and_leaves_nothing(write, launch):
    job = launch(write("t.py", WAITS))
    job.wait_until(lambda: len(job.processes()) > 1, "it has a child")
    job.signal(signal.SIGINT)
    assert job.wait() == 130
    assert "Ctrl-C" in job.err
    job.assert_nothing_left()


def test_a_bug_runs_once_and_the_box_has_its_exception_once_and_whole(write, launch):
    text = "a long way to say it " * 10 + "ends"
    write(
        "m.py",
        (
            f"import sys\nTEXT = {text!r}\ndef f():\n    print('ran', file=sys.stderr)\n"
            "    raise ValueError(TEXT)"
        ),
    )
    job = launch("--job", write("job.toml", '[roles.r]\nentry = "m:f"'))
    assert (job.wait(), job.err.count("] ran")) == (1, 1)
    assert f"cause      ValueError: {text}\n" in box(job)
    assert [box(job).count(word) for word in (text, "Traceback", "  ran\n", "\ntook ")] == [1] * 4


def test_equal_tracebacks_are_shown_once_and_each_log_has_its_own(write, launch, tmp_path):
    script = """
        import os, sys, traceback
        try:
            raise ValueError("boom")
        except ValueError:
            traceback.print_exc()
        print("goes on", file=sys.stderr)
    """
    job = launch("-n", "4", "--timestamp", "--log-dir", tmp_path / "own", write("t.py", script))
    assert job.wait() == 0
    counts = [job.err.count(words) for words in ("Traceback", "ValueError: boom", "goes on")]
    assert counts == [1, 1, 4], job.describe()
    assert "the same traceback as default-" in job.err
    logs = [path.read_text() for path in tmp_path.glob("own/**/stderr.log")]
    assert [log.count("ValueError: boom") for log in logs] == [1] * 4


@pytest.mark.parametrize("first", ["--detach", ""])
def test_two_jobs_with_one_id_are_told_apart_and_stop_asks_which(write, shell, tmp_path, first):
    write("t.py", WAITS)
    out = shell(f"""
        nohup peer-runtime launch --rdzv-id 100 {first} t.py --lr 3 &
        until [ -e up100 ]; do sleep 0.1; done
        {"wait" if first else "kill -HUP $!"}
        peer-runtime launch --rdzv-id 100 --name second --detach t.py
        peer-runtime stop || echo refused
        peer-runtime stop second; peer-runtime list > list
        peer-runtime status t; peer-runtime status --json 100 > status; peer-runtime stop; wait
    """)
    for words in ("this one is 100-", "several jobs run", "refused", "loss=0.25 grad=nan"):
        assert words in out
    assert "t.py --lr 3" in (tmp_path / "list").read_text()
    [worker] = json.loads((tmp_path / "status").read_text())["roles"]["default"]
    assert (worker["step"], worker["metrics"]) == (7, {"loss": 0.25, "grad": "nan"})


def test_a_port_in_use_and_a_folder_that_is_gone_are_named(write, shell):
    write("t.py", "")
    with socket.create_server(("127.0.0.1", 0)) as taken:
        assert "--master-port" in shell(
            f"peer-runtime launch --master-port {taken.getsockname()[1]} t.py", 2
        )
    assert "has been removed" in shell("mkdir d; cd d; rmdir ../d; peer-runtime launch t.py", 2)
