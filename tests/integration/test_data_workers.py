"""The processes of a `DataLoader` outlive a signal to all processes, if the program checks."""

from tests.integration.test_forks import run_program

PRELUDE = """
    import logging, multiprocessing, pty, time
    from runtime.worker.children import data_workers

    warnings = []
    data_workers.log.addFilter(lambda record: warnings.append(record.getMessage()))
    request = StopRequest(1)
    request.install()
    signal.signal(signal.SIGHUP, ignore_signal)

    def signal_from_outside(pid):
        subprocess.run(f"kill -TERM {pid}; kill -HUP {pid}", shell=True)

    def has_pending_sigterm(pid):
        with open(f"/proc/{pid}/status") as status:
            (line,) = [line for line in status if line.startswith("ShdPnd:")]
        pending_mask = int(line.split()[1], 16)
        return bool(pending_mask & (1 << (signal.SIGTERM - 1)))

    def start_loader(dataset=range(100), **options):
        from torch.utils.data import DataLoader
        batches = iter(DataLoader(dataset, batch_size=None, num_workers=1, **options))
        next(batches)
        return batches

    def check_often():
        for _ in range(64):
            request.mark_watched()

    def end_children_of_each_kind():
        program = subprocess.Popen(["sleep", "100"])
        program.terminate()
        assert program.wait(20) == -signal.SIGTERM
        spawned = os.posix_spawnp("sleep", ["sleep", "100"], os.environ)
        os.kill(spawned, signal.SIGHUP)
        assert os.waitpid(spawned, 0)[1] == signal.SIGHUP
        assert run_in_child(lambda: len(read_mask())) == 0
        assert run_in_child(lambda: signal.raise_signal(signal.SIGHUP) or 0) == -signal.SIGHUP

    class Decoders:
        def __len__(self):
            return 2

        def __getitem__(self, index):
            end_children_of_each_kind()
            return index
"""


def test_a_loader_that_starts_after_the_first_check_obeys_only_its_rank():
    run_program(f"""{PRELUDE}
    request.mark_watched()
    assert "torch" not in sys.modules
    from torch.utils.data import DataLoader

    batches = start_loader()
    (process,) = batches._workers
    signal_from_outside(process.pid)
    # Wait until the worker has taken that signal. The kernel would merge the rank's own into it.
    while has_pending_sigterm(process.pid):
        time.sleep(0.001)
    assert [next(batches) for _ in range(10)] == list(range(1, 11))
    check_often()
    assert warnings == []
    process.terminate()
    process.join()
    assert process.exitcode == 0

    for count in (0, 1):
        assert list(DataLoader(Decoders(), batch_size=None, num_workers=count)) == [0, 1]
    """)


def test_a_loader_is_left_alone_until_the_first_check_which_warns_once():
    run_program(f"""{PRELUDE}
    class Masks:
        def __len__(self):
            return 100

        def __getitem__(self, index):
            return len(read_mask())

    batches = start_loader(Masks())
    assert next(batches) == 0
    request.mark_watched()
    assert len(warnings) == 1
    check_often()
    (warning,) = warnings
    assert "should_stop once before" in warning
    """)


def test_only_a_loader_that_runs_unshielded_gets_the_warning():
    run_program(f"""{PRELUDE}
    from runtime.integrations.stop_signal import StopSignalListener

    list(start_loader())
    other = multiprocessing.get_context("fork").Process(target=time.sleep, args=(100,), daemon=True)
    other.start()
    request.mark_watched()
    assert warnings == []

    batches = start_loader(multiprocessing_context="spawn")
    assert not StopSignalListener().has_arrived
    (warning,) = warnings
    assert 'multiprocessing_context="fork"' in warning
    """)


def test_the_death_of_an_unshielded_worker_interrupts_no_program_that_is_stopping():
    run_program(f"""{PRELUDE}
    def is_interrupted_by_death_in(batches):
        (process,) = batches._workers
        try:
            signal_from_outside(process.pid)
            os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
            signal.raise_signal(signal.SIGCHLD)
        except RuntimeError:
            return True
        return False

    assert is_interrupted_by_death_in(start_loader())

    batches = start_loader()
    try:
        signal.raise_signal(signal.SIGTERM)
    except SystemExit:
        assert not is_interrupted_by_death_in(batches)
    assert request.is_requested
    """)
