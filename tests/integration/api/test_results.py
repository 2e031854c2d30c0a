"""What the functions of a real job return, and how their roles outlive a service's deaths."""

from textwrap import dedent

import pytest

from tests.support.driving import PRELUDE


@pytest.fixture
def run_program(write, launch):
    def run_program(text):
        write("mine.py", PRELUDE + dedent(text))
        job = launch(program="mine")
        assert job.wait(150) == 0, job.describe()
        job.assert_nothing_left()

    return run_program


def test_each_role_gives_its_results_or_the_reason_why_not(run_program):
    run_program("""
        import threading
        import numpy as np

        @dataclass
        class Score:
            rank: int

        def train():
            info = runtime.current_worker().actor_info
            if info.rank == 1 and not info.restart_count:
                os.kill(os.getpid(), 9)
            return {"score": Score(info.rank), "curve": np.arange(100_000)}

        class Evaluator:
            async def run(self):
                return 0.5

        def return_model():
            return [np.broadcast_to(np.zeros(1), 1 << 40)]  # A copy would need 8 TiB.

        job = runtime.JobBuilder()
        job.role("trainer").run(train).total(2).restart()
        job.role("evaluator").run(Evaluator)
        job.role("quiet").run(lambda: None)
        job.role("model").run(return_model)
        job.role("lock").run(lambda: threading.Lock())
        job.role("exit").run(lambda: sys.exit(0))
        with runtime.start(job.build()) as run:
            results = run.results("trainer")
        assert [results[rank]["score"] for rank in results] == [Score(0), Score(1)]
        assert results[1]["curve"].tolist() == list(range(100_000))
        assert (run.results("evaluator"), run.results("quiet")) == ({0: 0.5}, {0: None})
        reasons = {"model": "larger than 4 MiB", "lock": "_thread.lock", "exit": "no result"}
        for role, reason in (reasons | {"trainor": "no role"}).items():
            try:
                run.results(role)
            except runtime.RuntimeFault as error:
                assert reason in str(error), error
            else:
                raise AssertionError(role)
        assert run.wait() == 0

        failing = runtime.JobBuilder().role("trainer").run(lambda: 1 / 0).build()
        with raises(runtime.WorkerFailureError):
            failing.submit(blocking=False).results("trainer")
    """)


def test_a_job_outlives_the_kills_of_a_teacher_and_of_a_producer(run_program):
    run_program("""
        def count_restarts():
            return runtime.current_worker().actor_info.restart_count

        class Teacher:
            @runtime.rpc
            def teach(self):
                if not count_restarts():
                    os.kill(os.getpid(), 9)
                return count_restarts()

        def study():
            return runtime.RoleGroup("teacher").call("teach").result(), count_restarts()

        def produce():
            runtime.DataQueue("items").put(count_restarts())
            if count_restarts() < 5:
                os.kill(os.getpid(), 9)

        def consume():
            queue = runtime.DataQueue("items", is_master=True)
            return [queue.get(1)[0] for _ in range(6)]

        job = runtime.JobBuilder()
        job.role("teacher").run(Teacher).restart().not_driver()
        job.role("student").run(study).restart()
        job.role("producer").run(produce).restart().not_driver()
        job.role("consumer").run(consume)
        run = job.build().submit(blocking=False)
        assert run.results("student") == {0: ([1], 1)}
        assert run.results("consumer") == {0: list(range(6))}
    """)
