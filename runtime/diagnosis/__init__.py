"""Find out why a job hangs or is slow. Everything here is a pure function or plain data.

A *look* records what each worker is doing at one moment. A *verdict* says what some looks mean.
Begin with `looks.py` and `verdicts.py`, which declare the two.

    worker_state    what a worker's watcher thread reports from inside the process
    looks           what the agents add to that from outside
    verdicts        who is waited for, and by whom
    activity        a worker's progress, from its agent's samples
    look_packing    the form in which a look is sent
    stacks          the screen of `peer-runtime stack`
    escaping        makes the user's text safe to print

`judging.py` makes a verdict from looks, and `screens.py` formats it. The steps between are:

    observations    one record for each worker, with only the waits that last through all looks
    strands         the thread or task of a worker that matters; stack_clues reads its stack
    wait_graph      whom each wait is for; collectives compares the ranks of a process group
    graph_search    where the waits end: at a strand that waits for nobody, or in a circle
    culprits        whether such a strand is busy or stuck
    guessing        which stack differs from the others, where no wait leads anywhere

The monitor (`agent/inspection/monitor.py`) asks for verdicts by itself, and leaves its decisions
to:

    role_state      what the control plane knows about a role
    stalls          which roles and workers stand still, and which only wait for others that move
    conclusions     whether what the judge has found may be called a hang
    stall_notices   what the user is told in the course of one standstill
    pauses          what `why` and the page say of a role that rests, but has not reached its limit
    hang_actions    whom `--on-hang restart` kills

A job that is only slow is judged from the times at which its ranks enter their collectives:

    step_boundaries  where the steps begin
    rank_waits       how long each rank has delayed the others in each step
    slow_ranks       which ranks do that step after step
"""
