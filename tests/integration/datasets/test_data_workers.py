"""The processes of a `DataLoader` outlive a signal to all processes, but never their rank."""

import subprocess
import sys

import psutil
import pytest

PROGRAM = """
import ctypes, multiprocessing, os, signal, subprocess, sys, time
from multiprocessing import forkserver
from runtime.worker.children.data_workers import shield_data_workers

SIGNALS = (signal.SIGTERM, signal.SIGHUP, signal.SIGINT, signal.SIGUSR1)

def end_children_of_each_kind():
    program = subprocess.Popen(["sleep", "100"])
    program.terminate()
    assert program.wait(20) == -signal.SIGTERM
    spawned = os.posix_spawnp("sleep", ["sleep", "100"], os.environ)
    os.kill(spawned, signal.SIGHUP)
    assert os.waitpid(spawned, 0)[1] == signal.SIGHUP
    forked = os.fork()
    if forked == 0:
        signal.raise_signal(signal.SIGTERM)
        os._exit(0)
    assert os.waitpid(forked, 0)[1] == signal.SIGTERM

def wait_for(name):
    while not os.path.exists(name):
        time.sleep(0.01)

class Samples:
    def __len__(self):
        return 100

    def __getitem__(self, index):
        if index == 1:
            end_children_of_each_kind()
        if index == 10:
            wait_for("has-batches")
            open("is-stuck", "w").close()
            while True:
                ctypes.PyDLL(None).sleep(600)  # This keeps the GIL.
        return index

def signal_all(pids):
    for pid in filter(None, pids):
        for number in SIGNALS:
            os.kill(pid, number)

if __name__ == "__main__":
    method, ending = sys.argv[1:]
    shield_data_workers()
    assert "torch" not in sys.modules
    from torch.utils.data import DataLoader

    context = multiprocessing.get_context(method)
    loader = DataLoader(Samples(), batch_size=None, num_workers=1, multiprocessing_context=context)
    batches = iter(loader)
    (worker,) = batches._workers
    for index in range(10):  # The first signals come while the worker is still starting.
        signal_all([worker.pid, forkserver._forkserver._forkserver_pid])
        assert next(batches) == index
    open("has-batches", "w").close()
    wait_for("is-stuck")

    other = context.Process(target=time.sleep, args=[600])
    other.start()
    other.terminate()
    other.join()
    assert other.exitcode == -signal.SIGTERM

    print(worker.pid, flush=True)
    if ending == "killed":
        signal.raise_signal(signal.SIGKILL)
"""


@pytest.mark.parametrize(
    ("method", "ending"), [("fork", "returns"), ("spawn", "killed"), ("forkserver", "killed")]
)
def test_a_loaders_worker_outlives_signals_and_ends_with_its_rank(tmp_path, method, ending):
    (tmp_path / "rank.py").write_text(PROGRAM)
    # The output ends only when all processes of the rank have ended.
    command = [sys.executable, "rank.py", method, ending]
    rank = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=100)
    assert rank.returncode == (-9 if ending == "killed" else 0), rank.stderr
    assert "Traceback" not in rank.stderr
    pid = int(rank.stdout)
    assert ending == "killed" or not psutil.pid_exists(pid)
