"""Programs in all their forms, on systems that lack something, and on full or hanging disks."""

import pytest

from tests.support import without_pidfd
from tests.support.needs import need_root

LOUD = "for n in range(30_000): print(n, 'x' * 100)"
AFTER_END = "peer-runtime status --watch > /dev/null"


@pytest.mark.parametrize("program", ["app", "app.pyz", "app/__main__.pyc"])
def test_what_python_runs_runs_alike(write, shell, program):
    write("app/beside.py", "")
    write("app/__main__.py", "import sys, beside; print(__name__, sys.argv, sys.path[0])")
    plain = shell(f"python -m zipapp app; python -m compileall -qb app; python {program} x")
    assert shell(f"peer-runtime launch -q --no-tag-output {program} x") == plain


@pytest.mark.parametrize(
    "command",
    [
        "touch runtime/__init__.py; PYTHONPATH=. $L t.py",
        "touch runtime/__init__.py; $L -m runtime.mine",
        "$L t.py",
    ],
)
def test_a_project_finds_its_own_package_called_runtime(write, shell, command):
    write("runtime/mine.py", "raise KeyError('mine')")
    write("t.py", "import runtime.mine")
    assert "cause      KeyError: 'mine'" in shell(f"L='peer-runtime launch'; {command}", 1)


def test_a_safe_path_and_sigpipe_are_as_without_a_launcher(write, shell):
    write("t.py", "import sys; print(sys.path[:2])")
    assert "['/a', '/b']" in shell("PYTHONSAFEPATH=1 PYTHONPATH=/a:/b peer-runtime launch t.py")
    assert shell("peer-runtime launch -q --no-python sh -c 'yes | head -1'") == "[default 0] y\n"


def test_what_c_code_prints_is_not_lost(write, shell):
    write("t.py", "import ctypes; ctypes.CDLL(None).puts(b'from C')")
    assert shell("env -u PYTHONUNBUFFERED peer-runtime launch -q t.py") == "[default 0] from C\n"


def test_a_script_may_close_or_drop_its_streams(write, shell):
    write("t.py", "import sys\nwith open('log', 'w') as sys.stdout: print(1)\nsys.stderr = None")
    assert shell("peer-runtime launch -q t.py") == ""


def test_a_python_as_condas_runs_a_job(write, shell):
    write(
        "sitecustomize.py",
        (
            "import os\nfor name in ('pidfd_open', 'memfd_create', 'MFD_CLOEXEC'): "
            "vars(os).pop(name, 0)"
        ),
    )
    write(
        "t.py",
        "import os, runtime\nsaves = runtime.CheckpointManager('saves')\n"
        "saves.save(hasattr(os, 'pidfd_open'), 1).committed.result()\nprint(saves.restore())",
    )
    assert shell("PYTHONPATH=$PWD peer-runtime launch -q t.py") == "[default 0] False\n"


@pytest.mark.parametrize("error_name", ["ENOSYS", "EPERM"])
def test_without_pidfds_a_crashed_worker_is_restarted_and_resumes(write, shell, error_name):
    write(
        "t.py",
        """
        import os, runtime
        saves = runtime.CheckpointManager("saves")
        if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
            saves.save("saved", 1).committed.result()
            os.kill(os.getpid(), 9)
        print(saves.restore())
        os._exit(7)
        """,
    )
    launch = "peer-runtime launch --max-restarts 1 t.py"
    out = shell(f"python {without_pidfd.__file__} {error_name} {launch}", 7)
    assert "SIGKILL" in out
    assert "[default 0] saved" in out


def test_a_container_has_the_gpus_whose_files_it_has(write, shell):
    need_root()
    write("t.py", "")
    out = shell("""unshare -m sh -ec '
        mount -t tmpfs none /dev; mknod /dev/null c 1 3
        touch /dev/nvidia2 /dev/nvidia5 /dev/nvidiactl
        mount -t tmpfs none /proc/driver
        for n in 0 1 2 3 4 5; do mkdir -p /proc/driver/nvidia/gpus/$n; done
        peer-runtime launch --dry-run --nproc-per-node gpu t.py'
    """)
    assert "(t): 2 workers" in out


def test_without_a_home_a_job_runs_and_is_found(write, shell, tmp_path):
    write("t.py", "print('hello')")
    out = shell(
        f"export HOME=/proc; peer-runtime launch --detach t.py; {AFTER_END}; peer-runtime logs"
    )
    assert f"logs in {tmp_path}/runtime-home-" in out
    assert out.endswith("[default 0] hello\n")


def test_an_unknown_user_runs_a_job_beside_a_read_only_tmp(write, shell):
    need_root()
    write("t.py", "import os; print('hello', os.getuid())")
    out = shell("""unshare -m sh -ec '
        mount -t tmpfs none /mnt; cp t.py /mnt; cd /mnt
        mount --bind /tmp /tmp; mount -o remount,ro,bind /tmp
        env -u HOME -u RUNTIME_TMPDIR TMPDIR=/mnt unshare --map-user=54321 peer-runtime launch t.py
        ls'
    """)
    assert "logs in /mnt/runtime-home-54321-" in out
    assert "[default 0] hello 54321" in out
    assert "~" not in out


@pytest.mark.parametrize("command", ["peer-runtime launch", "python -m runtime.launch"])
def test_help_and_errors_name_the_command_that_was_typed(shell, command):
    out = shell(f"{command} --help; {command} --bogus t.py", 2)
    assert out.startswith(f"usage: {command} [options]")
    assert f"\n{command.removeprefix('python -m ')}: error: " in out


def test_bash_completes_the_word_at_the_cursor(shell):
    out = shell("""
        eval "$(peer-runtime completion bash)"
        complete -p peer-runtime
        COMP_LINE="peer-runtime launch --max-r train.py" COMP_POINT=27 _peer_runtime
        echo "offers ${COMPREPLY[@]}."
    """)
    assert "-F _peer_runtime peer-runtime\noffers --max-restarts.\n" in out


def test_on_a_full_disk_a_good_job_is_finished_and_its_log_has_a_mark(write, shell):
    need_root()
    write("t.py", LOUD)
    out = shell(f"""unshare -m sh -ec '
        mkdir small; mount -t tmpfs -o size=64k none small; export HOME=$PWD/small
        peer-runtime launch --detach t.py; {AFTER_END}; peer-runtime status; peer-runtime logs'
    """)
    assert "(t): finished" in out
    assert out.endswith("[runtime: output is missing here: No space left on device]\n")


def test_files_that_hang_cost_only_what_would_stand_in_them(write, shell):
    write(
        "t.py", f"import os\nos.mkfifo(os.environ['TORCHELASTIC_ERROR_FILE'])\n{LOUD}\nos._exit(3)"
    )
    script = """
        mkdir -p j/attempt_0/default/0; mkfifo j/attempt_0/default/0/stdout.log j/outcome.json.new
        peer-runtime launch --log-dir . --rdzv-id j t.py
    """
    out = shell(script, 3)
    assert out.count("[default 0] ") == 30_000
    assert "stdout.log: the disk does not answer" in out
