"""Decide what follows when a worker dies or a host is lost.

Begin with `restart.py`, and then read `host_loss.py`.

A *partner* is a role that `together_with` links to another, directly or through a third. A
*suspect* is a worker that has ended without a failure, and may yet be named as the cause of a
consequence. A *failing host* is one on which a rank keeps failing: the rank moves, and the host
stays. An *unfit host* came late and cannot start a role. It is dropped, which makes it lost.
"""
