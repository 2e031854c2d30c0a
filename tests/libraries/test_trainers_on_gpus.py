"""Trainer on stand-in GPUs. This is a file of its own, since the stand-in fits only one torch."""

from tests.libraries.test_trainers import TORCHRUN_OPTIONS, run
from tests.support.gpus import export_standin


def test_trainer_stops_and_resumes_with_fsdp_on_gpus(shell):
    launcher = f"{export_standin(2)}torchrun {TORCHRUN_OPTIONS}"
    run(
        shell,
        launcher,
        "trainer_stops.check_stops_with_fsdp",
        "trainer_stops.check_experts_with_fsdp",
    )
