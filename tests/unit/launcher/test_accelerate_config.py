"""The warning that accelerate's default config file is not read."""

import json

import pytest

from runtime.job_toml import parse_job_table
from runtime.launcher.accelerate_config import warn_of_unread_config

FSDP_CONFIG = "distributed_type: FSDP\nfsdp_config:\n  fsdp_version: 2\nmixed_precision: 'no'\n"


@pytest.fixture
def collect_warnings(tmp_path, caplog):
    def collect(config, **role):
        if config is not None:
            path = tmp_path / "accelerate" / "default_config.yaml"
            path.parent.mkdir()
            path.write_text(config)
        trainer = {"entry": "train.py", "kind": "elastic"} | role
        job = parse_job_table({"roles": {"trainer": trainer}}, [], "job.toml")
        warn_of_unread_config(job, {"HF_HOME": str(tmp_path)})
        return caplog.messages

    return collect


def test_a_setting_that_would_be_lost_is_named_with_its_variable(collect_warnings):
    [message] = collect_warnings(FSDP_CONFIG)
    assert message.startswith('"distributed_type: FSDP" in ')
    assert "-x ACCELERATE_USE_FSDP=" in message


def test_the_file_may_hold_json(collect_warnings):
    config = json.dumps({"distributed_type": "DEEPSPEED", "mixed_precision": "bf16"}, indent=2)
    sharding, precision = collect_warnings(config)
    assert "ACCELERATE_USE_DEEPSPEED" in sharding
    assert "ACCELERATE_MIXED_PRECISION" in precision


@pytest.mark.parametrize(
    ("config", "role"),
    [
        (None, {}),
        ("distributed_type: MULTI_GPU\n# mixed_precision: bf16\n", {}),
        (FSDP_CONFIG, {"env": {"ACCELERATE_USE_FSDP": "false"}}),
        (FSDP_CONFIG, {"entry": "train:main"}),
    ],
)
def test_nothing_is_said_if_nothing_is_lost(collect_warnings, config, role):
    assert collect_warnings(config, **role) == []
