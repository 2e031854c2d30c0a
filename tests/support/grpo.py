"""Settings with which the GRPO example takes every path, but does not wait until it has learnt."""

# The whole warm-up takes a minute. This one ends at the first right answers.
BRIEF_SETTINGS = {"warm_reward": 0.002, "warm_batch": 16, "groups": 4, "sampled_groups": 4}
BRIEF_OPTIONS = [f"--set={name}={value}" for name, value in BRIEF_SETTINGS.items()]
