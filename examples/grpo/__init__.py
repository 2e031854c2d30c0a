"""A tiny transformer learns by GRPO. `README.md` says how to run this example."""
