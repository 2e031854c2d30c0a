"""Updates, resumes and exports keep the logits of twelve architectures, with and without LoRA."""

from tests.libraries.test_trainers import SHARE_IMPORTS, run

CHECKS = [
    "architectures.check_architectures",
    "architectures.check_vllm_gets_the_tensors_of_the_files",
    "architectures.check_kinds_of_lora",
    "architectures.check_rounding_of_lora",
    "architectures.check_publish_takes_new_tensors",
    "architectures.check_routers_stay_in_float32",
    "architectures.check_exports_keep_the_routers",
    "architectures.check_trainer_resumes_experts",
    "adapters.check_bfloat16_keeps_a_young_adapter",
    "adapters.check_senders_refuse_by_name",
    "adapters.check_receivers_refuse_another_config",
    "adapters.check_receivers_refuse_another_base",
    "adapters.check_the_base_may_have_another_dtype",
    "adapters.check_scalings_and_names_of_adapters",
    "adapters.check_wrappers",
    "adapters.check_one_receiver_follows_changing_senders",
    "adapters.check_peer_replicas",
    "adapters.check_quantized_bases",
]


def test_the_logits_are_the_trainers(shell):
    run(shell, f"peer-runtime launch -n 2 {SHARE_IMPORTS}", *CHECKS)
