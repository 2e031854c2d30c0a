"""The SFT and GRPO examples share this code: starting a job, devices, checkpoints and reports."""
