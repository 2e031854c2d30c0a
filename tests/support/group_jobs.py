"""Run the programs of `group_programs/`, which the tests on the CPU and on GPUs share."""

import re
from pathlib import Path

from tests.support.mock_cuda.jobs import describe_role

PROGRAMS = Path(__file__).parent / "group_programs"


def run_side_group_checks(write, launch, env):
    """Run `side_groups.py`, and assert that all its checks have passed."""
    program = PROGRAMS / "side_groups.py"
    write("job.toml", f'[roles.t]\nentry = "{program}"\ntotal = 3\nrestart = true\n')
    job = launch("--job", "job.toml", env=env)
    assert_checks_pass(job, program)


def run_tensor_group_checks(write, launch, env):
    """Run `tensor_groups.py`, and assert that all its checks have passed."""
    program = PROGRAMS / "tensor_groups.py"
    roles = f'[roles.teacher]\nentry = "{program}"\nrestart = true\n'
    roles += f'[roles.student]\nentry = "{program}"\ntotal = 2\nrestart = true\n'
    write("job.toml", roles)
    assert_checks_pass(launch("--job", "job.toml", env=env), program)


def assert_checks_pass(job, program):
    """Assert that the job ends well, and has reported each `check_` function of `program`."""
    assert job.wait(170) == 0, job.describe()
    checks = re.findall(r"^def (check_\w+)", program.read_text(), re.MULTILINE)
    assert set(re.findall(r"passed (check_\w+)", job.out)) == set(checks), job.describe()
    assert "Traceback" not in job.err, job.describe()


def describe_waiting_engine(engine_count, *, with_kill=False):
    """Return job.toml for `waiting_engine.py`. All its engines share one GPU."""
    env = {"ENGINE_COUNT": str(engine_count), "RUNTIME_WEIGHTS_STALL_TIMEOUT_S": "600"}
    if with_kill:
        env["KILL"] = "1"
    program = PROGRAMS / "waiting_engine.py"
    engine = {"env": env, "resource": {"accelerator": 0.03}, "restart": {"max": int(with_kill)}}
    return (
        describe_role("trainer", program, host="first", env=env)
        + describe_role("slow", program, host="second", **engine)
        + describe_role("engine", program, host="third", total=engine_count, **engine)
    )


def run_capture_beside_transfers(write, launch, env):
    """Run `captures.py` on one GPU, and assert that its engine has captured a graph."""
    write("captures.py", (PROGRAMS / "captures.py").read_text())
    share = {"accelerator": 0.3}
    trainer = describe_role("trainer", "captures:train", resource=share)
    engines = describe_role("engine", "captures:Engine", total=2, resource=share)
    job = launch("--job", write("job.toml", trainer + engines), env=env)
    assert job.wait(170) == 0, job.describe()
    assert "captured" in job.out
