"""Send the call of a task or a streaming method, and hold its results as `num_returns` asks.

Begin with `results.py`.
"""
