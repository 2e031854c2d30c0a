"""Run the agent: the process on each host that starts and watches the workers of that host.

An agent decides nothing about the job. It follows the desired state that the master sends for its
host, and reports what its workers do. Up to three agents also replicate the control plane, and one
of those is the master. An agent imports neither torch nor boto3.

Begin with `process.py`, which puts the parts together.

The *rendezvous* is the meeting of hosts or ranks that nobody has connected by ssh.
"""
