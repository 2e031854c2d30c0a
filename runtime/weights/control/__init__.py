"""Record who has which version of a model's weights, and lead the replicas through updates.

This is a state machine of the control plane, so it runs in the agents and imports no torch. Begin
with its requests in `messages.py`, and then read `state_machine.py`.

An *announcement* is a sender's message that its copy holds a version. A *publication* is a version
that all senders have announced. Until the last has joined, it is an *open set*. Publications have
numbers, which only grow. A *delivery* is the arrival of a publication at all replicas of some
roles, for which `publish(wait=...)` waits. A replica's *lag* is the newest published version minus
its own.

An *order* tells a replica which publication to fetch, and from which sources. An *attempt* is one
try to carry it out, and an *update* makes attempts until one succeeds. A *run of names*, such as
`trainer-[0-511]`, stands for many workers.
"""
