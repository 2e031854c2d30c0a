"""The exit handlers of C libraries run when a worker ends, and never change its exit code."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

C_LIBRARY = """
import ctypes
libc = ctypes.CDLL(None)
libc.strdup.restype = libc.fopen.restype = ctypes.c_void_p
at_c_exit = libc["__cxa_atexit"]

def keep_until_exit(name):
    open(name, "w").close()
    at_c_exit(libc.unlink, ctypes.c_void_p(libc.strdup(name.encode())), None)

def write_to_buffer(name, text):
    libc.fputs(text.encode(), ctypes.c_void_p(libc.fopen(name.encode(), b"a")))
"""


def test_a_worker_runs_its_own_handlers_and_not_those_of_the_zygote(write, shell, tmp_path):
    write("c_library.py", C_LIBRARY)
    write(
        "preloaded.py",
        """
        import c_library
        c_library.keep_until_exit("shared")
        c_library.write_to_buffer("log", "preloaded ")
        """,
    )
    write(
        "t.py",
        """
        import c_library
        c_library.keep_until_exit("own")
        c_library.write_to_buffer("log", "worker")
        raise SystemExit(3)
        """,
    )
    shell("PYTHONPATH=$PYTHONPATH:$PWD peer-runtime launch --preload preloaded t.py", 3)
    assert not (tmp_path / "own").exists()
    assert (tmp_path / "shared").exists()
    assert (tmp_path / "log").read_text() == "preloaded worker"


def test_without_preloaded_modules_a_worker_runs_even_the_earliest_handler(write, shell):
    # The C library's own first handler is the one that runs the destructors of all libraries.
    write(
        "sitecustomize.py",
        C_LIBRARY + "at_c_exit(libc.puts, ctypes.c_void_p(libc.strdup(b'earliest')), None)",
    )
    write("t.py", "")
    assert "[default 0] earliest" in shell("PYTHONPATH=$PYTHONPATH:$PWD peer-runtime launch t.py")


@pytest.mark.parametrize(
    ("handler", "code", "problem"),
    [
        ("abort", 0, "crashed with SIGABRT"),
        ("strlen", 3, "crashed with SIGSEGV"),  # Its argument is NULL.
        ("pause", 3, "did not end within 0.1 s"),
    ],
)
def test_a_handler_that_crashes_or_hangs_leaves_the_exit_code_alone(handler, code, problem):
    timeout = 0.1 if handler == "pause" else 60
    program = f"""{C_LIBRARY}
from runtime.processes import exit_handlers
at_c_exit(libc.{handler}, None, None)
exit_handlers.run_and_exit({code}, {timeout})
"""
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert result.returncode == code
    assert result.stderr == f"runtime: the exit handler of a C library {problem}; leaving\n"


def test_a_thread_that_crashes_meanwhile_does_not_keep_the_handlers_from_running(tmp_path):
    # The handlers run in reverse: one makes a thread of C crash, and the next gives it time to.
    program = f"""{C_LIBRARY}
from runtime.processes import exit_handlers
keep_until_exit({str(tmp_path / "own")!r})
thread = ctypes.c_ulong()
libc.pthread_create(ctypes.byref(thread), None, libc.pause, None)
at_c_exit(libc.usleep, ctypes.c_void_p(100_000), None)

@ctypes.CFUNCTYPE(None, ctypes.c_void_p)
def crash_thread(_):
    ctypes.PyDLL(None).pthread_kill(thread, 11)

at_c_exit(crash_thread, None, None)
exit_handlers.run_and_exit(0, 60)
"""
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert (result.returncode, result.stderr) == (0, "")
    assert not (tmp_path / "own").exists()


def test_the_files_of_openmp_are_removed_for_the_zygote_and_all_its_forks(write, shell, tmp_path):
    # LLVM's OpenMP makes these files. The torch of PyPI has GNU's, which makes none.
    write(
        "preloaded.py",
        """
        import os

        def register():
            path = f"/dev/shm/__KMP_REGISTERED_LIB_{os.getpid()}_{os.getuid()}"
            open(path, "w").close()
            with open("registered", "a") as file:
                print(path, file=file)

        register()
        os.register_at_fork(after_in_child=register)
        """,
    )
    write("t.py", "import os; os.kill(os.getpid(), 9)")
    shell("PYTHONPATH=$PYTHONPATH:$PWD peer-runtime launch --preload preloaded t.py", 137)
    paths = Path(tmp_path, "registered").read_text().split()
    assert len(paths) >= 2
    assert not any(map(os.path.exists, paths))
