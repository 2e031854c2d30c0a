"""Waits for weights in a real job: `peer-runtime why` follows them, and a return ends them."""

import pytest

from tests.support.terminal import Terminal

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
AHEAD = """
    import torch
    import runtime

    class Engine:
        def __init__(self):
            self.policy = runtime.WeightReceiver("policy", {"weight": torch.zeros(3)})

        @runtime.rpc
        def generate(self, version):
            return self.policy.update(min_version=version)

    def train():
        policy = runtime.WeightSender("policy", {"weight": torch.ones(3)})
        engines = runtime.RoleGroup("engine")
        policy.publish(0)
        engines.call("generate", 0).result()
        engines.call_any("generate", 1)
        engines.call("generate", 1)
"""
AHEAD_JOB = """
    [roles.trainer]
    entry = "ahead:train"

    [roles.engine]
    entry = "ahead:Engine"
    total = 2
    driver = false
"""


def test_a_trainer_that_has_asked_one_batch_ahead_succeeds(launch, write):
    write("ahead.py", AHEAD)
    job = launch("--job", write("job.toml", AHEAD_JOB))
    assert job.wait(240) == 0, job.describe()
    assert "never retrieved" not in job.err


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
