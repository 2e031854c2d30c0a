"""What a terminal shows of progress bars, colours and a killed rank. pyte plays the terminal."""

import signal

import pyte

BARS = """
    import os, sys, time
    from rich.progress import Progress
    from tqdm import tqdm

    def redraw_until(name, redraw):
        while not os.path.exists(name):
            redraw()
            time.sleep(0.02)

    if os.environ["RANK"] == "0":
        with Progress() as progress:
            progress.add_task("first", total=2, completed=1)
            progress.add_task("second", total=2)
            progress.console.print("[red]note[/red]")
            redraw_until("die", progress.refresh)
            os.kill(os.getpid(), 9)
    # The inner bar comes first, so that no pause on a busy machine can finish the outer one.
    inner = tqdm(total=2, desc="step", dynamic_ncols=True, leave=False, position=1)
    outer = tqdm(total=2, desc="epoch", dynamic_ncols=True, position=0)
    redraw_until("print", inner.refresh)
    print("loss")
    redraw_until("never", lambda: (outer.refresh(), inner.refresh()))
"""


def play(job, columns=80, rows=24):
    screen = pyte.Screen(columns, rows)
    pyte.ByteStream(screen).feed(job.out_bytes)
    return screen


def list_row_starts(screen):
    """Return the prefix and the first word of each row that a worker has on the screen."""
    rows = [row.split() for row in screen.display if row.startswith("[default")]
    return [" ".join(words[1:3]) for words in rows]


def test_bars_of_tqdm_and_rich_redraw_in_place_below_the_lines(write, launch, tmp_path):
    env = {"TERM": "xterm", "NO_COLOR": "", "PYTHONIOENCODING": "utf-8"}
    job = launch("-q", "-n", "3", "--preload", "none", write("t.py", BARS), terminal=True, env=env)
    bars = ["0] first", "0] second", "1] epoch:", "1] step:", "2] epoch:", "2] step:"]

    def shows(*rows):
        return lambda: list_row_starts(play(job)) == list(rows)

    job.wait_until(shows("0] note", *bars), "all bars were drawn")
    screen = play(job)
    note_row = next(index for index, row in enumerate(screen.display) if "note" in row)
    assert screen.buffer[note_row][len("[default 0] ")].fg == "red"

    (tmp_path / "print").touch()
    job.wait_until(lambda: list_row_starts(play(job))[3:] == bars, "lines came above the bars")
    assert sorted(list_row_starts(play(job))[:3]) == ["0] note", "1] loss", "2] loss"]

    def measure_tqdm_bars():
        return {len(row.rstrip()) for row in play(job).display if "it/s" in row}

    job.wait_until(lambda: measure_tqdm_bars() == {79}, "the bars filled the terminal")
    job.resize(60, 24)
    job.wait_until(lambda: measure_tqdm_bars() == {59}, "the bars took the new width")

    # The worker dies in the middle of its bars, with the cursor hidden.
    (tmp_path / "die").touch()
    assert job.wait() == 137
    screen = play(job, rows=60)
    row_starts = list_row_starts(screen)
    assert len(row_starts) == len(set(row_starts))
    assert {"0] first", "0] second", "1] epoch:", "2] epoch:"} <= set(row_starts)
    assert not screen.cursor.hidden

    log_files = list(job.logs.glob("latest/attempt_0/default/*/std*"))
    assert {file.name for file in log_files} == {"stdout.log", "stderr.log"}
    for file in log_files:
        text = file.read_bytes()
        assert b"\r" not in text
        assert b"\x1b" not in text
        assert text.count(b"\n") < 12
    assert (job.logs / "latest/attempt_0/default/1/stdout.log").read_text() == "loss\n"


QUESTIONS = """
    import os, time
    from tqdm import tqdm

    if os.environ["RANK"] == "1":
        for _ in tqdm(iter(lambda: os.path.exists("done"), True), desc="other"):
            time.sleep(0.02)
    else:
        name = input("name? ")
        age = input("age? ")
        breakpoint()
        print("got", name, age)
        open("done", "w").close()
"""


def test_bars_leave_prompts_and_typed_text_alone(write, launch):
    options = ("-q", "-n", "2", "--preload", "none")
    job = launch(*options, write("t.py", QUESTIONS), terminal=True, env={"TERM": "xterm"})

    def list_rows():
        return [row.rstrip() for row in play(job, columns=200).display if row.strip()]

    def answer(prompt, text):
        job.wait_until(lambda: prompt in list_rows(), f"it showed {prompt}")
        job.type(text)
        job.wait_until(lambda: f"{prompt} {text}" in list_rows(), "the text was echoed")
        redraw_count = job.out.count("other")
        job.wait_until(lambda: job.out.count("other") > redraw_count + 1, "the bar was redrawn")
        job.type("\n")

    answer("[default 0] name?", "Ada")
    answer("[default 0] age?", "36")
    answer("[default-0] (Pdb)", "continue")
    assert job.wait() == 0
    assert [row for row in list_rows() if row.startswith(("[default 0]", "[default-0]"))] == [
        "[default 0] name? Ada",
        "[default 0] age? 36",
        "[default-0] (Pdb) continue",
        "[default 0] got Ada 36",
    ]
    log = job.logs / "latest/attempt_0/default/0/stdout.log"
    assert log.read_text() == "name? \nage? \ngot Ada 36\n"


def test_a_terminal_gets_all_that_workers_have_printed_just_before_their_end(write, launch):
    script = """
        import os
        print("\\n".join(map(str, range(50_000))))
        os._exit(0)
    """
    options = ("-q", "-n", "2", "--preload", "none", "--log-prefix", "${rank}:")
    job = launch(*options, write("t.py", script), terminal=True, env={"NO_COLOR": "1"})
    assert job.wait() == 0
    for rank in "01":
        lines = [line for line in job.out.split() if line.startswith(f"{rank}:")]
        assert lines == [f"{rank}:{number}" for number in range(50_000)]


def test_after_ctrl_c_the_launcher_dies_of_it_so_that_a_shell_ends_its_loop(write, launch):
    script = write("t.py", "import time\nprint('running')\ntime.sleep(100)")
    job = launch("--preload", "none", script, terminal=True)
    job.wait_for_text("running")
    job.press_ctrl_c()
    job.wait()
    assert job.popen.returncode == -signal.SIGINT
    assert "stopped by Ctrl-C" in job.out


def test_a_kill_is_named_before_the_tracebacks_of_the_survivors(write, launch):
    script = """
        import os, signal, torch, torch.distributed as dist
        signal.signal(signal.SIGTERM, signal.SIG_IGN)  # The survivor gets to its traceback.
        dist.init_process_group("gloo")
        dist.barrier()
        if dist.get_rank() == 1:
            os.kill(os.getpid(), signal.SIGKILL)
        dist.all_reduce(torch.ones(1))
    """
    job = launch("-n", "2", write("t.py", script))
    assert job.wait() == 137
    assert 0 <= job.err.find("default-1 was killed (SIGKILL)") < job.err.find("Traceback")
