"""`peer-runtime restart` runs a role's edited code, while the other roles stay up."""

from __future__ import annotations

from tests.support.terminal import Terminal

JOB = """
[roles.trainer]
entry = "train.py"
total = 2
restart = { max = 0 }

[roles.engine]
entry = "engine.py"
driver = false
"""
TRAIN = """
import time
import loss
print("trains with", loss.KL, flush=True)
time.sleep(600)
"""


def test_an_edit_runs_in_one_role_and_a_bad_one_stops_nothing(launch, write):
    write("train.py", TRAIN)
    write("engine.py", "import time\nprint('serves', flush=True)\ntime.sleep(600)")
    write("loss.py", "KL = 0.1")
    job = launch("--job", write("job.toml", JOB), "--name", "grpo")
    job.wait_for_text("trains with 0.1", count=2)
    job.wait_for_text("serves")
    terminal = Terminal(job)

    code, _, err = terminal.run("restart", "trainr")
    assert code == 1
    assert "did you mean trainer" in err

    write("loss.py", "KL = (")
    code, _, err = terminal.run("restart")
    assert code == 1
    assert "loss.py:1: SyntaxError" in err

    write("loss.py", "KL = 0.2")
    code, out, err = terminal.run("restart", "trainer", "--job", "grpo")
    assert code == 0, err
    assert out.startswith("restarted trainer")
    job.wait_for_text("trains with 0.2", count=2)
    roles = terminal.json("status")["roles"]
    assert [worker["restart_count"] for worker in roles["trainer"] + roles["engine"]] == [1, 1, 0]

    # This role has no restarts. Yet the engine stays up, until the typo is mended.
    write("loss.py", "KL = kl")
    terminal.run("restart", "trainer")
    job.wait_for_text("the other roles stay up")
    assert "trainer has failed, and waits" in terminal.run("why")[1]
    write("loss.py", "KL = 0.3")
    code, _, err = terminal.run("restart", "trainer")
    assert code == 0, err
    job.wait_for_text("trains with 0.3", count=2)
    assert job.out.count("serves") == 1

    terminal.run("stop", "grpo")
    job.wait()
    code, _, err = terminal.run("restart", "trainer")
    assert code == 1
    assert "has ended" in err
