"""Long waits in a real job: one warning for a role, in one wording."""

import re

JOB = """
[roles.trainer]
entry = "trainer.py"
total = 3

[roles.rollout]
entry = "rollout.py"
driver = false
"""

TRAINER = """
import logging, pathlib, time
import runtime
from runtime.base import waits

class NoteWarning(logging.Handler):
    def emit(self, record):
        pathlib.Path(f"warned-{phase}").touch()

logging.getLogger("runtime.base.waits").addHandler(NoteWarning())
rank = runtime.current_worker().actor_info.rank
runtime.barrier("all are here", role="trainer")

# The rollout does not join the job before a trainer has warned.
phase = "call"
waits.WARN_AFTER_S = 0.3
assert runtime.RoleGroup("rollout").call_rank0("generate").result() == "text"

phase = "barrier"
if rank == 2:
    while not pathlib.Path("warned-barrier").exists():
        time.sleep(0.05)
    time.sleep(1)
runtime.barrier("late", role="trainer")
"""

ROLLOUT = """
import pathlib, time
import runtime

while not pathlib.Path("warned-call").exists():
    time.sleep(0.05)
time.sleep(1)

@runtime.rpc
def generate():
    return "text"

runtime.current_worker().stop_event.wait()
"""


def test_a_role_warns_once_of_a_worker_that_starts_and_of_a_rank_that_is_late(write, shell):
    write("job.toml", JOB)
    write("trainer.py", TRAINER)
    write("rollout.py", ROLLOUT)
    output = shell("peer-runtime launch --job job.toml")
    warnings = re.findall(r"warning runtime\S*: (.*)", output)
    of_call = [text for text in warnings if "rollout" in text]
    assert len(of_call) == 1, warnings
    assert of_call[0].startswith("still waiting after 0.3 s: ")
    assert "generate()" in of_call[0]
    (of_barrier,) = [text for text in warnings if "barrier 'late'" in text]
    assert "trainer-2" in of_barrier
