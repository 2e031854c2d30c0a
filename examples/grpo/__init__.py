"""A tiny transformer learns to add by GRPO. `README.md` says how to run this example."""
