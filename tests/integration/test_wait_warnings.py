"""Long waits in a real job: one warning for a role, in one wording."""

import re

TRAINER = """
import logging, pathlib, time
import runtime
from runtime.base import waits

class NoteWarning(logging.Handler):
    def emit(self, record):
        pathlib.Path("warned").touch()

runtime.barrier("all are here")
logging.getLogger("runtime.base.waits").addHandler(NoteWarning())
waits.WARN_AFTER_S = 0.3
if runtime.current_worker().actor_info.rank == 2:
    while not pathlib.Path("warned").exists():
        time.sleep(0.05)
    time.sleep(1)
runtime.barrier("late")
"""


def test_a_role_warns_once_of_a_rank_that_is_late(write, shell):
    write("trainer.py", TRAINER)
    output = shell("peer-runtime launch -n 3 trainer.py")
    warnings = re.findall(r"warning runtime\S*: (.*)", output)
    (of_barrier,) = [text for text in warnings if "barrier 'late'" in text]
    assert of_barrier.startswith("still waiting after 0.3 s: ")
    assert "default-2" in of_barrier
