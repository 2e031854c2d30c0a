"""Implements the launcher: the process that plans a job, starts its agents, and reports its end.

Begin with `run.py`, whose `Launcher` goes through the steps of a launch. Then read `session.py`,
which talks to the agents while the job runs.

    the command line         flags, flag_values, options, envfile, overrides; help, completion
    from options to a plan   facts, host_selection, prepare; resource_warnings
    other launchers' lines   foreign_flags, foreign_warnings; accelerate_config, accelerate_probe;
                             torchrun-path/ holds our command `torchrun`; torchrun_fallback
    reaching the hosts       dial, link, ssh; sync copies files first
    on Slurm                 slurm, slurm_gpus; submit runs sbatch
    starting the agents      addresses, assigning; exported says which variables they get
    while the job runs       session, agent_state
    showing the job          terminal, tracebacks, cause_first, console
    one launcher per host    per_node, joining, first_node; under srun also slurm_step and step_key
    a job from outside       commands, stack_command, restart_command; job_client, host_search,
                             admin_client
    its history              why_command, history_client

To *dial* a host is to start an agent there and complete the handshake. A *link* is the connection
to one agent. In a *per-node launch* the user starts a launcher on each host, as with torchrun.
"""
