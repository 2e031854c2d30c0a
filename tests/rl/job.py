"""Make the options that launch the example's own job file, small and with audited workers."""

from tests.support.job import ROOT

JOB_FILE = ROOT / "examples" / "grpo" / "job.toml"

SMALL = {
    "prompts": 43,  # a prime, so that batches reach across the ends of epochs
    "prompts_per_step": 4,
    "group_size": 2,
    "held_out_prompts": 4,
    "write_every": 7,
}

BAD_PROMPTS = {"raise": 7, "hang": 11}
"""The only prompts that are ever made to fail, by the way in which they do."""

_ENTRIES = {
    "trainer": "tests.rl.models:Trainer",
    "engine": "tests.rl.models:Engine",
    "agent": "tests.rl.services:Agent",
    "tool": "tests.rl.services:Tool",
}


def name_bad_prompt_file(prompt):
    return f"bad-prompt-{prompt}"


def make_options(config, trainers=2):
    """Return the launcher's options for the example, with `config` in place of its own values."""
    settings = [f"--set=config.{name}={value}" for name, value in config.items()]
    return ["--job", str(JOB_FILE), f"--set=roles.trainer.total={trainers}", *settings]


def make_audited_options(config, trainers=2):
    """Return `make_options` for workers that write their records into the folder `journals`."""
    entries = [f"--set=roles.{role}.entry={entry}" for role, entry in _ENTRIES.items()]
    return make_options(config, trainers) + entries
