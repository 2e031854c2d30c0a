"""Decide who belongs to a job, where each actor runs, and what follows when one of them dies.

This is a state machine of the control plane. It starts and stops nothing itself: each agent asks
for the *desired state* of its host, brings it about, and reports the exits of its processes.

Begin with `state_machine.py`, which takes the requests. A dead worker's restart is decided in
`restart.py`.

    requests and answers  messages, temporary_role_messages, reservation_messages
    the kinds of request  base_requests, accepted_requests
    what others are told  events
    the state             records (hosts, roles, actors), state (`JobState` and its single steps)
    reading it            queries, role_index (finds actors quickly), end_report (the failures)
    after each change     reconcile
    hosts and roles come  admission, added_roles, temporary_roles, reservations
    where they go         room (what is free), placement (of roles), strategies (of bundles)
    what waits for room   pending
    workers and hosts go  restart, host_loss, bad_hosts (who is to blame), evictions (what follows)
    roles go together     partners
    ends without failure  suspects (they may explain the failures of others)
    servers and clients   servers, early_ends
    a job stands still    hangs (explains the deaths that follow)
    the job ends          job_end, stop_order, last_saves

An *actor* is one rank of a role, and an *incarnation* is one start of it. A *node* is a host with
its agent. A *gang* is a role whose actors restart together. An actor is *unplaced* while its host
is lost and it has no other yet.
"""
