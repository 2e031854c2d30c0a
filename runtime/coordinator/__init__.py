"""Coordinate workers that something other than our launcher has started.

A *standing coordinator* (`service.py`) is a control plane without a job. It has barriers, shard
leases and checkpoint records, and in place of a job's membership it has `workers.py`, where workers
register. A worker uses it through `TrainingOrchestrator` (`orchestrator.py`): begin there.

`links.py` lets the orchestrator and the datasets ask a job, a coordinator, or only their own
process in the same way. `connection.py` keeps the connection to a coordinator alive, `access.py`
finds its address and key, and `messages.py` declares the requests to `workers.py`.
"""
