"""Keep the state of a job, and decide what happens to it. This is the control plane.

The state lives in pure state machines. One agent, the master, runs them and copies their log to two
other agents, one of which takes over if it is lost.

Begin with `state_machine.py`. Then follow a request from `client.py` to `service.py` and
`master.py`, and on to `plane.py`, which applies it. A dead worker's restart is decided in
`membership/recovery/restart.py`.

A *command* is what a client sends to the master: a request in its *envelope*, or a question about
one that waits. A *view* is the term of one master. A *learner* is about to become a voter, and a
*witness* is a host that only votes. A *replica* here is a voter's copy of the control plane.
"""
