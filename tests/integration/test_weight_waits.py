"""`peer-runtime why` follows the waits for weights in a real job."""

import pytest

from tests.integration.test_cli import Terminal

pytestmark = pytest.mark.timeout(300)

JOB = """
    [roles.trainer]
    entry = "trainer.py"

    [roles.rollout]
    entry = "rollout.py"
"""
TRAINER = """
    import torch
    import runtime

    prompts = runtime.DataQueue("prompts", is_master=True, size=8)
    policy = runtime.WeightSender("policy", {"weight": torch.ones(3)})
    for step in range(2):
        policy.publish(step, wait="rollout")
        prompts.put([step])
        runtime.current_worker().report(step)
"""
ROLLOUT = """
    import torch
    import runtime

    prompts = runtime.DataQueue("prompts")
    policy = runtime.WeightReceiver("policy", {"weight": torch.zeros(3)})
    policy.update()
    for step in range(2):
        prompts.get(1)
        runtime.current_worker().report(step)
"""


def test_a_trainer_that_waits_for_a_replica_which_waits_for_it_is_a_deadlock(launch, write):
    write("trainer.py", TRAINER)
    write("rollout.py", ROLLOUT)
    job = launch("--hang-timeout", "2", "--on-hang", "fail", "--job", write("job.toml", JOB))
    assert job.wait(240) == 124, job.describe()

    document = Terminal(job).json("why")
    waits = {wait["worker"]: (wait["kind"], wait["on"]) for wait in document["waits"]}
    assert waits == {
        "trainer-0": ("weights", ["rollout-0"]),
        "rollout-0": ("queue get", ["trainer-0"]),
    }
    assert document["verdict"] == "deadlock"
    assert "the delivery of weights 'policy'" in job.err
