"""A worker below a tool or a shell ends in order: first the worker, then what stands above it."""

import json
import os
import signal
import sys

WORKER = """
import os, time, runtime
worker = runtime.current_worker()
role = worker.actor_info.role
worker.should_stop
with open(f"{role}.parent", "w") as file:
    file.write(str(os.getppid()))
open(f"{role}.ready", "w").close()
worker.stop_event.wait()
time.sleep(0.3)
print("saving", flush=True)
with open(f"{role}.order", "a") as file:
    file.write("save ")
"""
TOOL = """
import os, subprocess, sys
subprocess.call(sys.argv[1:], close_fds=False)
with open(os.environ["RUNTIME_ROLE"] + ".order", "a") as file:
    file.write("report ")
"""
REPORT = "echo report >> $RUNTIME_ROLE.order"
SCRIPTS = {
    "pipe": f'trap : TERM; "$@" | cat; {REPORT}',
    "no_trap": f'"$@" && {REPORT}',
    "trap": f"trap 'wait; {REPORT}' TERM; \"$@\" & wait $!",
    "exit_trap": f"trap '{REPORT}' EXIT; \"$@\"",
    "sidecar": f"(trap '{REPORT}; exit' TERM; while :; do sleep 0.1; done) & \"$@\" & wait",
    "leaving": 'trap exit TERM; "$@" & wait',
}


def test_workers_save_before_their_wrappers_end(write, launch) -> None:
    folder = write("train.py", WORKER).parent
    tool = f"{sys.executable} {write('tool.py', TOOL)}"
    wrappers = {name: f"bash {write(f'{name}.sh', text)}" for name, text in SCRIPTS.items()}
    wrappers |= {"tool": tool, "signalled": tool}
    roles = [
        f'[roles.{role}]\nentry = "train.py"\npython = {json.dumps(f"{wrapper} {sys.executable}")}'
        for role, wrapper in wrappers.items()
    ]
    job = launch("--job", write("job.toml", "\n".join(roles)))
    job.wait_for_files(*(f"{role}.ready" for role in wrappers))

    # A scheduler signals all processes of a job, and this tool dies of that.
    os.kill(int((folder / "signalled.parent").read_text()), signal.SIGTERM)
    job.signal(signal.SIGTERM)
    assert job.wait() == 143, job.describe()
    for role in wrappers:
        expected = ["save"] if role in ("no_trap", "leaving", "signalled") else ["save", "report"]
        assert (folder / f"{role}.order").read_text().split() == expected, role
    job.assert_nothing_left()


def test_an_exit_trap_runs_although_the_worker_has_to_be_killed(write, launch) -> None:
    script = write("clean.sh", SCRIPTS["exit_trap"])
    program = write("stuck.py", WORKER.replace("time.sleep(0.3)", "time.sleep(600)"))
    job = launch("--shutdown-timeout", "2", "--python", f"bash {script} {sys.executable}", program)
    job.wait_for_files("default.ready")
    job.signal(signal.SIGINT)
    job.wait()
    job.assert_nothing_left()
    assert (script.parent / "default.order").read_text() == "report\n"


def test_a_worker_does_not_outlive_a_wrapper_that_has_exited(write, launch) -> None:
    script = write("leave.sh", '"$@" & until [ -e default.ready ]; do sleep 0.05; done')
    job = launch("--python", f"bash {script} {sys.executable}", write("train.py", WORKER))
    assert job.wait() == 0, job.describe()
    job.assert_nothing_left()
    assert not (script.parent / "default.order").exists()
