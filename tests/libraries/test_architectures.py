"""Other people's models resume, export and reach an engine as with their own libraries.

The imports cost more than the checks, so one job has two roles that share them. One runs the group
`ci` of `tests/sweep`, and the other checks FSDP2 and LoRA on two ranks.
"""

import json

from tests.libraries.launching import EXPORT_SETTINGS, LAUNCH_TIMEOUT_S, MAIN

CHECKS = [
    "architectures.check_architectures",
    "architectures.check_vllm_gets_the_tensors_of_the_files",
    "architectures.check_kinds_of_lora",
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
    "exports.check_exports_with_a_config",
]

JOB = f"""
[roles.trainer]
entry = "{MAIN} {" ".join(CHECKS)}"
kind = "elastic"
total = 2
preload = ["tests.libraries.shared_imports"]

[roles.sweep]
entry = "-m tests.sweep ci --output reports.jsonl"
preload = ["tests.libraries.shared_imports"]
"""

REFUSALS = {
    ("torch:quantized_base", "resume"): "_packed_params'][0] is sparse, nested or quantized",
    ("torch:quantized_base", "export"): "_packed_params'][0] is sparse, nested or quantized",
    ("torch:quantized_base", "weight_sync"): "state_dict() computes '0.0.scale'",
    ("torch:sparse_buffer", "resume"): "['held'] is sparse, nested or quantized",
    ("torch:sparse_buffer", "export"): "['held'] is sparse, nested or quantized",
    ("torch:sparse_buffer", "weight_sync"): "'held' is sparse, nested or quantized",
}
"""The only checks of the sweep that are not right, and how each message names the tensor."""

CHANGES_IN_FILES = {
    "transformers:bert": "none",
    "transformers:deepseek_v3": "reshaped",
    "transformers:gemma3": "renamed",
    "transformers:mamba2": "none",
    "transformers:qwen3_moe": "reshaped",
    "transformers:qwen3_vl_moe": "reshaped",
    "transformers:t5": "none",
    "transformers:wav2vec2": "none",
}
"""How each model's files differ from its state dict, which an export with a config must match."""


def test_models_agree_with_their_own_libraries(shell, tmp_path):
    (tmp_path / "job.toml").write_text(JOB)
    output = shell(f"{EXPORT_SETTINGS}peer-runtime launch --job job.toml", timeout=LAUNCH_TIMEOUT_S)
    assert "before the workers are forked" not in output, output

    lines = (tmp_path / "reports.jsonl").read_text().splitlines()
    reports = {report["subject"]: report for report in map(json.loads, lines)}
    not_right = {
        (subject, check): result
        for subject, report in reports.items()
        for check, result in report["results"].items()
        if result != "right"
    }
    assert not_right.keys() == REFUSALS.keys(), not_right
    for key, text in REFUSALS.items():
        assert not_right[key].startswith("refused: ")
        assert text in not_right[key]

    assert all(report["has_forward_pass"] for report in reports.values())
    changes = {subject: reports[subject]["change_in_files"] for subject in CHANGES_IN_FILES}
    assert changes == CHANGES_IN_FILES
