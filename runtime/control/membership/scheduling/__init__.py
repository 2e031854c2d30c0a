"""Choose the hosts and devices of roles and of reservations.

Begin with `room.py`, and then read `placement.py`.

*Room* is the devices and amounts that are free on a host or in a bundle. *Amounts* are numbers by
name, such as `{"accelerator": 0.5}`, and a role's *needs* are the amounts that each of its workers
takes. A *shape* says how the bundles of a cluster are grouped into nodes, and which hosts and GPUs
they may have. It takes the place of a reservation's strategy.
"""
