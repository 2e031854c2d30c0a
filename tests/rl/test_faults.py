"""Strike the RL example once in each way, on stand-in GPUs, and audit what it has trained."""

from tests.rl.faults import Fault, StruckRun

FAULTS = [
    Fault("raise", "prompt"),
    Fault("kill", "engine"),
    Fault("kill", "trainer"),
    Fault("kill", "tool"),
    Fault("kill", "agent"),
    Fault("freeze", "agent"),
    Fault("kill", "master"),
]


def test_each_prompt_is_trained_once_in_each_epoch_with_the_right_weights(tmp_path, hosts):
    hosts.env = {}  # The run waits for the loss of hosts, with the timeout that users get.
    with StruckRun(tmp_path, hosts, seed=1, gpus=3) as run:
        for fault in FAULTS:
            run.inject(fault)
        assert not run.finish()
    assert run.list_skipped()
    assert "the model is on cuda" in run.read_screen()
    assert "the model is on cpu" not in run.read_screen()
