"""Decide who belongs to a job, where each actor runs, and what follows when one of them dies.

This is a state machine of the control plane. It starts and stops nothing itself: each agent asks
for the desired state of its host, brings it about, and reports the exits of its processes.

Begin with `state_machine.py`, which takes the requests. A dead worker's restart is decided in
`recovery/restart.py`, and `recovery/obstacles.py` says why a worker has not started yet.

An actor is *unplaced* while its host is lost and it has no other yet. To *stand by* is to be ready
for a lost host's workers, with a zygote for each role. Spares stand by, and so do hosts that have
joined and got no work. *Draining* is the first part of a stop, in which only the drivers have been
asked to end. In a job that succeeds, it lasts until the services have finished their work.

A temporary role or a reservation is *pending* while it waits for room. Its *owner* is the process
with which it ends. Its *alias* is any text by which it is found, and is unique within its
*namespace*. A *deferred* temporary role takes no room until `admit_role` is called for it.
"""
