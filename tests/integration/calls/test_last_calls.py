"""Every kind of program finishes what it has handed over, or fails."""

import pytest

PROGRAM = """
import asyncio, os, pathlib, sys, time
import runtime

class Log:
    @runtime.rpc
    def write(self, name):
        time.sleep(0.02)
        pathlib.Path(f"done-{name}").touch()

    @runtime.rpc
    async def upload(self, name):
        await asyncio.sleep(0.3)
        pathlib.Path(f"done-{name}").touch()

    @runtime.rpc
    def save(self):
        raise OSError("no space")

    @runtime.rpc
    async def save_itself(self):
        saving = runtime.RoleGroup("log")[0].call("save")
        while not saving.done():
            await asyncio.sleep(0.01)

def delegate():
    runtime.RoleGroup("log")[0].call("save_itself").result()

def hand_over(log):
    log.ping().result()
    for number in range(10):
        log.call("write", number)
    log.cast("upload", "cast")
    if os.environ["FAILS"]:
        log.call("save")

def train():
    runtime.DataQueue("samples", is_master=True)
    hand_over(runtime.RoleGroup("log")[0])

if __name__ == "__main__":
    way = sys.argv[1]
    job = runtime.JobBuilder().role("log").run("program:Log").build()
    if way == "driver":
        hand_over(runtime.start(job).group("log")[0])
    elif way == "owner":
        import subprocess
        with runtime.start(job) as run:
            code = subprocess.call([sys.executable, "program.py", "attached", run.job_id])
            assert len(list(pathlib.Path().glob("done-*"))) == 11
        sys.exit(code)
    elif way == "attached":
        hand_over(runtime.attach(sys.argv[2]).group("log")[0])
    else:
        runtime.init()
        runtime.export_rpc_instance(None, Log())
        hand_over(runtime.RoleGroup("default")[0])
        if way == "leaving":
            runtime.shutdown()
"""
JOB = """
[roles.trainer]
entry = "program:train"
[roles.log]
entry = "program:Log"
driver = false
"""
WAYS = {
    "worker": "peer-runtime launch --job job.toml",
    "driver": "python program.py driver",
    "attached": "python program.py owner",
    "lone script": "python program.py alone",
    "lone script that leaves": "python program.py leaving",
    "embedded rank": "python -m torch.distributed.run --standalone program.py rank",
}


@pytest.mark.parametrize(
    ("way", "fails"), [*((way, True) for way in WAYS), ("worker", False), ("attached", False)]
)
def test_open_calls_and_casts_run_and_an_unread_error_fails_the_program(
    write, shell, tmp_path, way, fails
):
    write("program.py", PROGRAM)
    write("job.toml", JOB)
    said = shell(f"FAILS={'1' if fails else ''} {WAYS[way]}", int(fails))
    assert len(list(tmp_path.glob("done-*"))) == 11
    assert ("nobody has read the error of" in said) == fails
    assert fails or "warning" not in said


def test_an_error_that_a_service_has_not_read_fails_its_job(write, shell):
    write("program.py", PROGRAM)
    write("job.toml", JOB.replace(":train", ":delegate"))
    assert "nobody has read the error of log.save()" in shell(WAYS["worker"], 1)


def test_status_shows_what_the_end_of_a_driver_waits_for(write, shell):
    program = """
import os, time
import runtime

class Log:
    @runtime.rpc
    def flush(self):
        while not os.path.exists("seen"):
            time.sleep(0.05)

if __name__ == "__main__":
    run = runtime.start(runtime.JobBuilder().role("log").run("program:Log").build())
    run.group("log")[0].call("flush")
    with open("job", "w") as file:
        file.write(run.job_id)
"""
    write("program.py", program)
    script = """
    python program.py &
    until [ -s job ]; do sleep 0.1; done
    until peer-runtime status $(cat job) | grep "a program on"; do kill -0 $!; sleep 0.5; done
    touch seen
    wait $!
    """
    assert "waits for 1 of the calls of log.flush()" in shell(script)
