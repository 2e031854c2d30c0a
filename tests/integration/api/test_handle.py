"""Jobs that programs start, drive and attach to: scripts, the REPL, a Jupyter kernel, on one host
and on several.
"""

import os
import signal
import subprocess
import sys
from pathlib import Path
from textwrap import dedent

import pytest

from tests.support.driving import PRELUDE


@pytest.fixture
def program(write, launch):
    """Run a program, which makes its own assertions; nothing of it may be left."""

    def program(text, wait=True):
        write("mine.py", PRELUDE + dedent(text))
        job = launch(program="mine")
        if wait:
            assert job.wait(150) == 0, job.describe()
            job.assert_nothing_left()
        return job

    return program


def test_classes_of_the_program_are_roles_and_values(program):
    job = program("""
        @dataclass
        class Sample:
            n: int
            def scaled(self):
                return self.n * SCALE

        class Bad(Exception): ...

        def fail():
            raise Bad("no")

        SCALE = 1
        with runtime.start(SERVICE) as run:
            group = run.group("s")
            found = group.call("do", lambda s: Sample(s.n + 1), Sample(1)).result()
            assert found == [Sample(2)] * 2
            SCALE = 10
            assert found[0].scaled() == 20, "the class is the program's own still"
            with raises(Bad):
                group[0].call("do", fail).result()
            group[1].call("do", print, "hello").result()
            assert [w.pid for w in run.status().roles["s"]] == group.call("pid").result()
        assert (run.status().exit_code, list(run.logs())) == (0, ["[s 1] hello"])
        with raises(runtime.Closed):
            run.group("s")
    """)
    assert (job.out, job.err) == ("[s 1] hello\n", "")


def test_code_of_the_program_works_in_a_worker_as_at_home(program):
    program("""
        import functools, pickle, traceback

        @functools.lru_cache(8)
        def fib(n):
            return n if n < 2 else fib(n - 1) + fib(n - 2)

        class Config:
            @functools.cached_property
            def size(self):
                return fib(10)

        def work():
            assert pickle.loads(pickle.dumps(work)) is work
            return (
                pickle.loads(pickle.dumps(Config())),
                traceback.extract_stack()[-1].filename,
                sys.path,
            )

        sys.path += ["/last/z.zip/inside"]
        with runtime.start(SERVICE) as run:
            config, file, path = run.group("s")[0].call("do", work).result()
            assert (config.size, file, path[-1]) == (55, __file__, "/last/z.zip/inside")
    """)


def test_the_end_of_a_job_is_not_the_end_of_a_queue_nor_a_cancellation(program):
    program("""
        async def read():
            return [item async for item in DataQueue("nobody's")]

        async def main():
            run = await runtime.start_async(SERVICE)
            waits = asyncio.gather(
                read(), anext(runtime.kv.watch_async("never")), return_exceptions=True
            )
            await run.group("s").call("pid")
            await run.stop_async(force=True)
            assert all(isinstance(end, runtime.RuntimeFault) for end in await waits), await waits

        asyncio.run(main())
    """)


def test_no_wait_hangs_in_a_fork_or_on_a_second_run_of_the_job(program):
    program("""
        run = runtime.start(JobBuilder().run(lambda: None).build())
        if not (child := os.fork()):
            raises(runtime.MisuseError, run.wait)
            raises(runtime.MisuseError, run.stop)
            os._exit(0)
        assert os.waitpid(child, 0)[1] == 0
        assert runtime.attach(run.job_id).wait(60) == 0
        raises(runtime.MisuseError, runtime.attach)
    """)


def test_workers_call_the_program_and_read_its_queue(program):
    program("""
        def work(config):
            runtime.barrier("all", role="*", timeout=30)
            [item] = DataQueue("tasks").get()
            RoleGroup("driver").call_rank0("done", item * config["by"]).result()

        done, events = [], []
        job = JobBuilder().config({"by": 10}).run(work).total(2).build()
        with runtime.start(job, on_event=events.append) as run:
            assert current_worker().actor_info.name == "driver-0"
            runtime.export_rpc_method("done", done.append)
            DataQueue("tasks", is_master=True).put(1, 2)
            assert run.wait() == 0
        assert sorted(done) == [10, 20]
        assert [e.kind for e in events] == ["begun", "started", "started", "exited", "exited"]
    """)


def test_a_job_ends_while_the_programs_output_is_not_read(program):
    program("""
        import io

        class Pager(io.StringIO):
            is_read = threading.Event()

            def write(self, text):
                self.is_read.wait()
                return super().write(text)

        sys.stdout = Pager()
        job = JobBuilder().run(lambda: print("word\\n" * 50_000, end="")).build()
        run = job.submit(blocking=False)
        until(lambda: run.status().exit_code == 0)
        raises(runtime.Timeout, run.wait, 0.1)
        Pager.is_read.set()
        assert run.wait() == 0
        assert sys.stdout.getvalue().count("word") == 50_000

        Pager.is_read.clear()
        run = job.submit(blocking=False)
        until(lambda: run.status().exit_code == 0)
        assert run.stop() == 0
    """)


def test_a_program_that_ends_before_its_submitted_job_fails(program):
    text = "JobBuilder().run(lambda: time.sleep(600)).build().submit(blocking=False)"
    job = program(text, wait=False)
    assert job.wait(150) == 1, job.describe()
    assert "unfinished: call the run's wait() or stop()" in job.err, job.describe()
    job.assert_nothing_left()


@pytest.mark.parametrize(("last_line", "code"), [("pass", 1), ("run.wait(check=False)", 0)])
def test_a_program_that_never_asks_about_its_failed_job_fails(program, last_line, code):
    text = f"""
        run = JobBuilder().run(lambda: 1 / 0).build().submit(blocking=False)
        run._launch.ended.result()  # Each public way to wait would tell the program.
        {last_line}
    """
    job = program(text, wait=False)
    assert job.wait(150) == code, job.describe()
    assert ("has ended with exit code 1" in job.err) == bool(code), job.describe()


def test_code_of_a_cell_keeps_its_source_and_reaches_spawned_processes(program):
    job = program("""
        import inspect, linecache, logging, multiprocessing
        logging.basicConfig(level=logging.INFO)
        lines = [
            "secret = 1\\n",
            "def answer(pipe):\\n",
            "    pipe.send(Answer(inspect.getsource(answer)))\\n",
        ]
        linecache.cache["<cell>"] = (0, None, lines, "<cell>")
        exec(compile("".join(lines), "<cell>", "exec"))

        @dataclass
        class Answer:
            text: str

        def spawn():
            ours, theirs = multiprocessing.Pipe()
            multiprocessing.get_context("spawn").Process(target=answer, args=(theirs,)).start()
            theirs.close()
            return ours.recv(), linecache.getline("<cell>", 1)

        with runtime.start(SERVICE) as run:
            assert run.group("s")[0].call("do", spawn).result() == (
                Answer("".join(lines[1:])),
                "\\n",
            )
    """)
    assert "Traceback" not in job.err, "an ordinary end is nothing for the program's log"


def test_an_elastic_role_by_value_has_its_group_and_tensors_come_back(program):
    program("""
        import torch

        @dataclass
        class Sum:
            value: object

        def train():
            value = torch.ones(1 << 19)
            torch.distributed.all_reduce(value)
            DataQueue("sums").put(Sum(value))

        with runtime.start(JobBuilder().train(train).total(2).build()) as run:
            sums = DataQueue("sums", is_master=True).get(2, min_size=2)
            assert [float(each.value.mean()) for each in sums] == [2, 2]
            assert run.wait() == 0
    """)


def test_a_job_stays_for_its_program_until_that_waits(program):
    job = program("""
        class Once(Service):
            def run(self): ...

        job = (
            JobBuilder()
            .run(lambda: runtime.kv.put("k", print("x") or 1))
            .actor(Once)
            .not_driver()
            .build()
        )
        with runtime.start(job, output=False) as run:
            until(lambda: run.status().roles["default"][0].state == "exited")
            assert (runtime.kv.get("k"), run.group("actor").call("do", int).result()) == (1, [0])
            assert list(run.logs(follow=True)) == ["[default 0] x"]
            assert run.wait() == 0
        job = JobBuilder().run(Service).not_driver().build()
        with raises(runtime.ConfigError, match="none of its roles"):
            job.submit()
        with runtime.start(job) as run:
            with raises(runtime.Timeout):
                run.wait(0.2)
            with raises(runtime.MisuseError, match=run.job_id):
                runtime.start(job)
            assert run.stop() == run.stop() == run.wait() == 143
    """)
    assert job.out == ""


def test_a_failure_ends_what_the_program_waits_for_and_is_raised_once(program):
    job = program("""
        def fail():
            DataQueue("go").get()
            raise ValueError("boom")

        job = JobBuilder().run(fail).restart(max=0).build()
        for waiting in (lambda: DataQueue("q", is_master=True), lambda: DataQueue("nobody's")):
            with (
                raises(runtime.WorkerFailureError, match="ValueError: boom") as raised,
                runtime.start(job),
            ):
                queue = waiting()
                DataQueue("go", is_master=True).put(1)
                queue.get()
            assert raised.value.failures[0][:2] == ("default", 0)
        with runtime.start(SERVICE) as run:
            os.kill(run.group("s")[1].call("pid").result(), signal.SIGKILL)
            assert run.wait(check=False) == 137
        with raises(KeyError), runtime.start(SERVICE):
            raise KeyError
    """)
    assert "s rank 1 on localhost" in job.err


def test_a_restart_gives_new_processes_and_uses_up_nothing(program):
    program("""
        job = (
            JobBuilder()
            .actor(Service)
            .total(2)
            .restart(max=1, policy="gang")
            .critic(Service)
            .build()
        )
        with runtime.start(job) as run:
            pids = lambda role: set(run.group(role).call("pid").result())
            actors, critic = pids("actor"), pids("critic")
            run.restart("actor")
            assert not pids("actor") & actors and pids("critic") == critic
            run.restart()
            assert pids("critic") != critic
            os.kill(pids("actor").pop(), signal.SIGKILL)
            until(lambda: run.status().roles["actor"][0].restart_count == 3)
            with raises(runtime.MisuseError, match="did you mean actor"):
                run.restart("actr")
    """)


def test_programs_attach_to_a_detached_job_and_leave_it_running(program):
    program("""
        import subprocess
        job_id = SERVICE.submit("far", detach=True).job_id
        dies = (
            "import os, runtime; runtime.attach(); runtime.DataQueue('q', is_master=True); "
            "os.kill(os.getpid(), 9)"
        )
        assert subprocess.run([sys.executable, "-c", dies]).returncode == -9

        @rpc
        def hello():
            return "hi"

        for which in (None, "far", job_id):
            with runtime.attach(which) as run:
                me = current_worker().actor_info.rank
                back = lambda: RoleGroup("driver")[me].call("hello").result()
                assert run.group("s").call("do", back).result() == ["hi"] * 2
                DataQueue("q", is_master=True).put(which)
                assert run.group("s")[0].call("do", lambda: DataQueue("q").get()).result() == [
                    which
                ]
            assert run.status().stage == "running"
        run = asyncio.run(runtime.attach_async())
        assert repr(run) == f"<Run of job {job_id} (far)>"
        assert run.stop() == 143
        raises(runtime.WorkerFailureError, runtime.attach(job_id).wait).match("stopped")
    """)


def test_children_handlers_loop_and_threads_are_left_alone_even_when_the_agent_is_killed(program):
    program("""
        import gc, logging, random, subprocess
        child, ended = subprocess.Popen(["sleep", "100"]), subprocess.Popen(["sh", "-c", "exit 7"])
        signal.signal(signal.SIGTERM, lambda *_: None)

        def state():
            handlers = [signal.getsignal(number) for number in range(1, 32)]
            loggers = [list(logging.getLogger(name).handlers) for name in ("", "runtime")]
            return (
                handlers,
                loggers,
                dict(os.environ),
                random.getstate(),
                gc.get_threshold(),
                sys.getswitchinterval(),
            )

        async def main():
            before = state()
            async with await runtime.start_async(SERVICE) as run:
                assert state()[1:4] == before[1:4]
                assert signal.getsignal(signal.SIGTERM) is before[0][signal.SIGTERM - 1]
                await run.group("s").call("do", os.system, "setsid sleep 100 &")
                other = JobBuilder().run(lambda: sys.exit(3)).restart(max=0).build()
                assert await asyncio.to_thread(other.submit, check=False) == 3
                os.kill((await run.status_async()).hosts[0].pid, signal.SIGKILL)
                assert await run.wait_async(check=False) == 69
            with raises(TimeoutError):
                await asyncio.wait_for(runtime.start_async(SERVICE, name="cancelled"), 0.01)
            assert runtime.attach("cancelled").wait(check=False) == 143
            with runtime.start(SERVICE) as run:
                await run.group("s")[0].call("do", print, "x")
            assert [line async for line in run.logs_async()] == ["[s 0] x"]
            assert state() == before

        asyncio.run(main())
        assert (child.poll(), ended.wait()) == (None, 7)
        child.kill()
        signal.signal(signal.SIGCHLD, signal.SIG_IGN)
        assert JobBuilder().run(lambda: sys.exit(3)).restart(max=0).build().submit(check=False) == 3
    """)


def test_many_starts_and_stops_leave_nothing(program):
    job = program("""
        import gc, psutil

        def held():
            gc.collect()
            me = psutil.Process()
            return me.num_fds(), me.num_threads(), len(me.children())

        for turn in range(4):
            with runtime.start(SERVICE) as run:
                if turn % 2 == 0:
                    assert (
                        run.group("s").call("do", len, bytearray(2 << 20)).result() == [2 << 20] * 2
                    )
            if turn == 0:
                first = held()
        until(lambda: all(now <= then for now, then in zip(held(), first)))
        assert held()[2] == 0
    """)
    assert job.err == "", job.err


def test_what_cannot_start_says_why(program):
    job = program("""
        with raises(runtime.MisuseError, match="build"):
            runtime.start(JobBuilder())
        with raises(runtime.ConfigError, match="did you mean log_dir"):
            runtime.start(SERVICE, logdir="x")
        with raises(runtime.ConfigError, match="cannot make the log directory"):
            runtime.start(SERVICE, log_dir="/dev/null/x")
        with raises(runtime.ConfigError, match="no such file"):
            JobBuilder.by_run_cmd("torchrun no.py").build().submit()
        assert JobBuilder().run("os:nope").build().submit(check=False) == 2
        nested = JobBuilder().run(lambda: SERVICE.submit()).restart(max=0).build()
        assert nested.submit(check=False) == 1
        options = dict(timeout=0.5, env={"A": 1}, port_range=(20000, 20100))
        assert SERVICE.submit(hosts=["localhost:2"], check=False, **options) == 124
    """)
    assert "would start a job itself" in job.err


@pytest.mark.parametrize("end", ["pass", "os.kill(os.getpid(), 9)"])
def test_a_job_ends_with_its_program_though_a_forked_child_lives(program, end):
    job = program(
        f"""
        runtime.start(SERVICE).group("s").wait_ready()
        import warnings
        warnings.filterwarnings("ignore", ".*is multi-threaded, use of fork")
        if os.fork() == 0:
            until(lambda: not os.listdir(os.environ["RUNTIME_TMPDIR"]))
            sys.exit("the job has gone")
        {end}
    """,
        wait=False,
    )
    job.popen.wait(60)
    job.assert_nothing_left(10)
    job.wait()
    assert job.err == "the job has gone\n"


CALL_AND_WAIT = """
def call(run):
    return run.group("s")[0].call("do", lambda: print("sleeps", flush=True) or time.sleep(600))

async def main():
    async with await runtime.start_async(SERVICE) as run:
        await call(run)

signal.signal(signal.SIGINT, signal.default_int_handler)
"""


@pytest.mark.parametrize(
    "text",
    [
        "with runtime.start(SERVICE) as run: call(run).result()",
        "with runtime.start(SERVICE) as run: call(run)",
        "call(runtime.start(SERVICE)).result()",
        "run = runtime.start(SERVICE)\ntry: call(run).result()\nfinally: run.stop()",
        "asyncio.run(main())",
    ],
)
def test_ctrl_c_says_what_the_stop_waits_for_and_a_second_one_kills(program, text):
    job = program(CALL_AND_WAIT + text, wait=False)
    job.wait_for_text("sleeps")
    job.signal(signal.SIGINT)
    job.wait_for_text("workers have 60 s to end their calls and exit")
    job.signal(signal.SIGINT)
    job.wait(20)
    assert job.popen.returncode == -signal.SIGINT, job.describe()
    assert job.err.count("stopping the job") == 1, job.describe()
    job.assert_nothing_left()


def test_ctrl_c_stops_a_submitted_job(program):
    job = program(
        """
        signal.signal(signal.SIGINT, signal.default_int_handler)

        def work():
            stop = current_worker().stop_event
            print("runs")
            print("saved", stop.wait())

        JobBuilder().run(work).build().submit()
    """,
        wait=False,
    )
    job.wait_for_text("runs")
    job.signal(signal.SIGINT)
    job.wait()
    assert (job.popen.returncode, "saved True" in job.out) == (-signal.SIGINT, True), job.describe()
    job.assert_nothing_left()


def test_modules_beside_a_script_are_found_from_another_directory(program, write):
    write("project/roles.py", "def run(args):\n    print(args.k1)")
    job = program("""
        from omegaconf import OmegaConf
        sys.path.insert(0, "project")
        builder = runtime.DLJobBuilder().dl_type("SFT").node_num(1).device_per_node(4)
        assert (
            builder.config(OmegaConf.create({"k1": "v1"})).trainer("roles", "run").build().submit()
            == 0
        )
    """)
    assert job.out == "[trainer 0] v1\n"


def test_the_repl_drives_a_job(program):
    program("""
        import subprocess
        typed = [
            "import runtime",
            "class A:",
            "  @runtime.rpc",
            "  def f(self): return 42",
            "",
            "run = runtime.start(runtime.JobBuilder().actor(A).build())",
            "run.group('actor').call('f').result()",
        ]
        out = subprocess.check_output(
            [sys.executable, "-i"], input=os.linesep.join([*typed, ""]), text=True
        )
        assert out.strip() == "[42]"
    """)


def test_a_jupyter_kernel_drives_a_job_over_cells_and_an_interrupt(program):
    program("""
        from jupyter_client import KernelManager
        from tests.support.driving import PRELUDE
        kernel, shown = KernelManager(), []
        kernel.start_kernel()
        client = kernel.client()
        client.start_channels()
        client.wait_for_ready(60)

        def cell(*lines, error=None):
            def take(message):
                shown.append(message["content"].get("text", ""))
                if "interrupt me" in shown[-1]:
                    kernel.interrupt_kernel()

            reply = client.execute_interactive(
                os.linesep.join(lines), output_hook=take, timeout=60, stop_on_error=False
            )
            assert reply["content"].get("ename") == error, reply["content"]

        cell(PRELUDE, "run = runtime.start(SERVICE)")
        cell(
            "run.group('s')[0].cast('do', lambda: time.sleep(1) or print('interrupt me'))",
            "run.wait()",
            error="KeyboardInterrupt",
        )
        for version in (1, 2):
            cell("@rpc", f"def version(): return {version}")
            cell(
                "assert await run.group('s')[0].call("
                f"'do', lambda: RoleGroup('driver').call('version').result()) == [{version}]"
            )
        cell("run = runtime.start(SERVICE)", error="MisuseError")
        cell(
            "runtime.attach().stop()", "run = runtime.start(SERVICE)", "run.group('s').wait_ready()"
        )
        kernel.shutdown_kernel()
    """)


def test_the_command_launches_and_lists(tmp_path):
    (tmp_path / "t.py").write_text("raise SystemExit(3)")
    command = Path(sys.executable).with_name("peer-runtime")
    there = {"cwd": tmp_path, "env": os.environ | {"HOME": str(tmp_path)}, "capture_output": True}
    assert subprocess.run([command, "launch", "t.py"], **there).returncode == 3
    assert b" failed " in subprocess.run([command, "list"], **there).stdout
