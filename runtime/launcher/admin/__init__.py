"""Reach a job from outside, through the admin endpoint (`status/admin.py`) of one of its hosts.

Begin with `job_client.py`. A *lost job* has no agent and no outcome, although every host that could
have one has answered.
"""
