"""Two trainers and an evaluator train a small GPT. `README.md` says how to run this example."""
