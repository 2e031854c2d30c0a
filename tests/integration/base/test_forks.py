"""A signal to a child that was just forked stays the child's, and masks are as in plain Python."""

import subprocess
import sys
import textwrap

import pytest

PRELUDE = """
import os, signal, subprocess, sys, threading
from runtime.worker.signals import StopRequest, ignore_signal

def read_mask():
    return signal.pthread_sigmask(signal.SIG_BLOCK, [])

def run_in_child(function):
    pid = os.fork()
    if pid == 0:
        os._exit(function())
    _, status = os.waitpid(pid, 0)
    return os.waitstatus_to_exitcode(status)

def signal_each_new_child(number):
    # This hook comes before those of the runtime, which are registered later.
    os.register_at_fork(after_in_child=lambda: os.kill(os.getpid(), number))
"""


def run_program(source):
    """Run `source` in a new process, since hooks for forks can never be removed."""
    command = [sys.executable, "-c", PRELUDE + textwrap.dedent(source)]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert ended.returncode == 0, ended.stderr


@pytest.mark.parametrize("take_over", ["StopRequest(1).install()", "StopSignalListener().watch()"])
def test_sigterm_ends_a_new_child(take_over):
    run_program(f"""
        from runtime.integrations.stop_signal import StopSignalListener
        signal_each_new_child(signal.SIGTERM)
        {take_over}
        assert run_in_child(lambda: 0) == -signal.SIGTERM
    """)


def test_no_signal_of_a_child_is_reported_to_a_parent_with_its_own_handlers():
    run_program("""
        numbers = [signal.SIGTERM, signal.SIGINT, signal.SIGUSR1, signal.SIGUSR2]
        for number in numbers:
            signal_each_new_child(number)
        StopRequest(1).install()
        handled = []
        for number in numbers:
            signal.signal(number, lambda number, _: handled.append(number))
        read_fd, write_fd = os.pipe2(os.O_NONBLOCK)
        signal.set_wakeup_fd(write_fd)

        assert run_in_child(lambda: len(handled)) == len(numbers)
        os.write(write_fd, b"nothing before")
        assert os.read(read_fd, 64) == b"nothing before"
    """)


def test_each_forking_thread_and_its_children_keep_its_mask():
    run_program("""
        masks = [set(), {signal.SIGTERM}, {signal.SIGUSR1, signal.SIGINT}]
        all_are_forking = threading.Barrier(len(masks), timeout=30)

        def fork_with(mask):
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
            assert run_in_child(lambda: read_mask() != mask) == 0
            assert read_mask() == mask

        def check_empty_mask():
            assert not read_mask()

        signal.pthread_sigmask(signal.SIG_SETMASK, [])
        request = StopRequest(1)
        request.install()
        request.install()
        subprocess.run(["true"], preexec_fn=check_empty_mask, check=True)
        check_empty_mask()

        os.register_at_fork(before=all_are_forking.wait)
        threads = [threading.Thread(target=fork_with, args=[mask]) for mask in masks]
        failures = []
        threading.excepthook = failures.append
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert not failures, failures
    """)


def test_ctrl_c_during_a_fork_leaves_no_signal_blocked():
    run_program("""
        import _thread
        # It is as if another thread had received the signal: the next hook begins with the handler.
        signal.signal(signal.SIGINT, signal.default_int_handler)
        os.register_at_fork(after_in_parent=_thread.interrupt_main)
        StopRequest(1).install()
        mask = read_mask()
        run_in_child(lambda: 0)
        assert read_mask() == mask
    """)


def test_a_worker_outlives_sighup_and_its_children_do_not():
    run_program("""
        request = StopRequest(1)
        request.install()
        signal.signal(signal.SIGHUP, ignore_signal)
        request.mark_watched()
        signal.raise_signal(signal.SIGHUP)
        assert not request.is_requested
        assert run_in_child(lambda: signal.raise_signal(signal.SIGHUP) or 0) == -signal.SIGHUP
        assert subprocess.run("kill -HUP $$", shell=True).returncode == -signal.SIGHUP
    """)


def test_under_another_launcher_sighup_is_a_request_once_the_program_checks():
    run_program("""
        request = StopRequest(1)
        request.install()
        assert signal.getsignal(signal.SIGHUP) is signal.SIG_DFL
        request.mark_watched()
        signal.raise_signal(signal.SIGHUP)
        assert request.is_requested
        assert request.event.wait(50)
        request.uninstall()
        assert signal.getsignal(signal.SIGHUP) is signal.SIG_DFL
    """)
