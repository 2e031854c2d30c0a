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
print("saving" * int(os.environ.get("WORDS", 1)), flush=True)
# The end of the program flushes this file, and no wrapper may cut that short.
file = open(f"{role}.order", "a")
file.write("save ")
"""
PYTHON_PRELUDE = """
import os, signal, subprocess, sys
command = sys.argv[1:]
def report(*_):
    with open(os.environ["RUNTIME_ROLE"] + ".order", "a") as file:
        file.write("report ")
"""
PYTHON_SCRIPTS = {
    # Like `conda run`, `subprocess` closes all other descriptors for its child.
    "tool": "subprocess.run(command); report()",
    "new_session": "subprocess.run(command, start_new_session=True); report()",
    "reused_descriptors": """
for fd in os.listdir("/proc/self/fd")[3:]:
    os.dup2(0, int(fd))
subprocess.run(command, close_fds=False)
report()
""",
    # `subprocess.run` kills its child when the handler raises.
    "quitting_handler": """
signal.signal(signal.SIGTERM, lambda *_: sys.exit(report()))
subprocess.run(command, stdout=subprocess.PIPE)
""",
    # The worker prints more than a pipe holds, so it cannot save while this script stands still.
    "relay": """
stops = []
signal.signal(signal.SIGTERM, lambda *_: stops.append(True))
subprocess.run(command, capture_output=True, env=os.environ | {"WORDS": "100000"})
if stops:
    report()
""",
    # `su` and `runuser` suspend themselves with their child, and resume it when they are resumed.
    "su": """
child = subprocess.Popen(command)
while os.WIFSTOPPED(os.waitpid(child.pid, os.WUNTRACED)[1]):
    os.kill(os.getpid(), signal.SIGSTOP)
    os.kill(child.pid, signal.SIGCONT)
report()
""",
}
REPORT = "echo report >> $RUNTIME_ROLE.order"
SIDECAR = f"(trap '{REPORT}; exit' TERM; touch $RUNTIME_ROLE.up; while :; do sleep 0.1; done) &"
SIDECAR += " until [ -e $RUNTIME_ROLE.up ]; do sleep 0.05; done;"
SCRIPTS = {
    "pipe": f'trap : TERM; "$@" | cat; {REPORT}',
    "no_trap": f'"$@" && {REPORT}',
    "trap": f"trap 'wait; {REPORT}' TERM; \"$@\" & wait $!",
    # The trap takes a while, as a copy does, so that a late signal would cut it short.
    "exit_trap": f"trap 'sleep 0.2; {REPORT}' EXIT; \"$@\"",
    "sidecar": f'{SIDECAR} "$@" & wait',
    "leaving": 'trap exit TERM; "$@" & wait',
}


def test_workers_save_before_their_wrappers_end(write, launch) -> None:
    folder = write("train.py", WORKER).parent
    wrappers = {name: f"bash {write(f'{name}.sh', text)}" for name, text in SCRIPTS.items()}
    for name, text in PYTHON_SCRIPTS.items():
        wrappers[name] = f"{sys.executable} {write(f'{name}.py', PYTHON_PRELUDE + text)}"
    wrappers["signalled"] = wrappers["tool"]
    for outer in ("tool", "su", "exit_trap", "quitting_handler"):
        wrappers[f"{outer}_above_shell"] = f"{wrappers[outer]} {wrappers['no_trap']}"
    del wrappers["su"]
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


def test_a_trap_and_a_sidecar_clean_up_although_the_worker_has_to_be_killed(write, launch) -> None:
    script = write("clean.sh", f"{SIDECAR} trap '{REPORT}' EXIT; \"$@\"")
    program = write("stuck.py", WORKER.replace("time.sleep(0.3)", "time.sleep(600)"))
    job = launch("--shutdown-timeout", "2", "--python", f"bash {script} {sys.executable}", program)
    job.wait_for_files("default.ready")
    job.signal(signal.SIGINT)
    job.wait()
    job.assert_nothing_left()
    assert (script.parent / "default.order").read_text() == "report\n" * 2


def test_a_worker_does_not_outlive_a_wrapper_that_has_exited(write, launch) -> None:
    script = write("leave.sh", '"$@" & until [ -e default.ready ]; do sleep 0.05; done')
    job = launch("--python", f"bash {script} {sys.executable}", write("train.py", WORKER))
    assert job.wait() == 0, job.describe()
    job.assert_nothing_left()
    assert not (script.parent / "default.order").exists()
