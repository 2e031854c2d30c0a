"""Run the agent: the process on each host that starts and watches the workers of that host.

An agent decides nothing about the job. It follows the *desired state* that the master sends for its
host, and reports what its workers do. Up to three agents also replicate the control plane, and one
of those is the master. An agent imports neither torch nor boto3.

Begin with `process.py`, which puts the parts together. To follow a worker's death and restart, read
the head of `supervisor.py`.

The agent and the launcher:
    process.py              the agent's life, from its assignment to its final report
    launcher_connection.py  the agent's end of the pipe to the launcher
    messages.py             the commands and events on that pipe
    handshake.py            describes this host before the job starts
    probe.py                finds the addresses at which the hosts reach each other

The agent and other agents:
    session.py              its session with the control plane: desired states and heartbeats
    rendezvous.py           lets a host join without ssh; `applicants.py` decides who may
    open_files.py           notices that this agent has no descriptor left
    death_notice.py         tells the others that this agent has died

The workers of this host:
    supervisor.py           starts and stops workers, and reports their exits
    starting.py             turns a desired worker into a process
    edited_files.py         names the files that differ after a restart, or between hosts
    supervised.py           one running worker
    exits.py                collects evidence about a worker's death
    time_limits.py          kills a worker whose handler runs longer than its `kill_after`
    leftovers.py            ends the processes that workers leave behind
    adopted.py              watches ranks that torchrun, srun or mpirun has started
    saves.py                runs checkpoint writers; `idle_writers.py` keeps them between saves
    held_copies.py          keeps the memory of held steps, which `saves.py` has written at the end
    save_messages.py        the messages between a trainer, its agent and its writer

What the workers are doing:
    inspector.py            samples this host's workers, which `inspected.py` declares
    wrapped_pythons.py      finds the Python behind a worker's shell script
    worker_looks.py         looks at one worker; `child_looks.py` looks at its children
    connection_looks.py     finds out which servers the workers are connected to
    watcher_client.py       asks a worker's watcher
    outside_stacks.py       reads stacks with py-spy; `signal_stacks.py` gets them by a signal
    job_looks.py            asks the inspectors of all hosts, with `look_messages.py`

The whole job, while this agent is the master:
    monitor.py              notices that the job stands still, says why, and follows `--on-hang`
    slow_ranks.py           finds slow ranks
    last_look.py            looks at the job just before `--timeout` ends it

The agent and the user's commands:
    admin_server.py         serves the admin endpoint, and the requests of `peer_messages.py`
    long_waits.py           adds the workers' waits to a status, and `gpu_usage.py` their GPUs
    record.py               keeps the job's record up to date
    history.py              logs the job's events; `reports.py` follows the workers' metrics
    history_writer.py       stores the curves, and the accounts of the workers' time
    non_finite.py           tells the user of the first NaN in a metric
"""

from typing import Any


def main(*arguments: Any) -> None:
    """Run the agent for a launcher of version 0.1, which then reports that the versions differ."""
    from runtime.agent import process

    process.main(*arguments)
