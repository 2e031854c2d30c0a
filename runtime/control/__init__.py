"""Keep the state of a job, and decide what happens to it. This is the control plane.

The state lives in pure *state machines* (`state_machine.py`). One agent, the *master*, runs them
and copies their log to two other agents, one of which takes over if it is lost.

**Where is a dead worker's restart decided?** In `membership/recovery/restart.py`. The worker's
agent sends `ReportExit`, which `membership/state_machine.py` passes there. The decision changes the
*desired state* of the hosts, for which each agent waits with `GetDesiredState`.

The state machines:

- `membership/`: the job's hosts, roles and actors, and their placement, restart and stop.
  `failures.py` finds the root cause among several deaths.
- `barrier.py`, `locks.py`, `kv.py`: what users call through `public.py`.
- `directory.py`: names that a process owns, such as those of queues.
- `broadcasts.py`: to which actors weights were broadcast, for a warning after a restart.
- `commits/`: checkpoints that several ranks write. `shard_leases/`: which rank reads which shard.
- `weights/`: which version of a model each replica has, and from where it fetches the next.

`plane.py` imports and starts `shard_leases/` and `weights/` only at their first request.
`packing.py` packs the large parts of answers that many processes get.
`summaries.py` declares what a job's status learns about weights and checkpoints.

The way of a request, from any process to its state machine:

1. `client.py` encodes it, and `requester.py` numbers it and repeats it until it is answered.
2. `service.py` receives it (`messages.py`) in the master's process, and queues it for `runner.py`.
3. `replica.py` and `leader.py` hold its effects back until a majority of the voters has them.
4. `master.py` answers a read-only query at once. Any other request becomes a log entry.
5. `plane.py` applies the entry to the state machine, and passes on the resulting `events.py`.
"""
