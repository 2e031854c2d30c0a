"""Coordinate workers that something other than our launcher has started.

Begin with `orchestrator.py`, through which a worker uses a coordinator.

A *standing coordinator* is a control plane without a job. It has barriers, shard leases and
checkpoint records. In place of a job's membership it has a list in which workers register.
"""
