"""Updates, resumes and exports keep the logits of twelve architectures, with and without LoRA."""

from tests.libraries.test_trainers import SHARE_IMPORTS, run

CHECKS = [
    "architectures.check_architectures",
    "architectures.check_vllm_gets_the_tensors_of_the_files",
    "architectures.check_kinds_of_lora",
    "architectures.check_rounding_of_lora",
    "architectures.check_publish_takes_new_tensors",
    "architectures.check_routers_stay_in_float32",
    "architectures.check_trainer_resumes_experts",
]


def test_the_logits_are_the_trainers(shell):
    run(shell, f"peer-runtime launch -n 2 {SHARE_IMPORTS}", *CHECKS)
