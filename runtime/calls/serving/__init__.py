"""Run the calls that arrive, and send their answers. This is the serving side of an endpoint.

Begin with `callee.py`, and then read `execution.py`. A *relay* is the member that passes a
broadcast on within its host.
"""
