"""Run programs that are written for Ray core, on this runtime.

The folder `import-path` holds a package `ray` that only names what is defined here. It stands first
on the import path of one job (`base/ray_path.py`), and is never installed.

An actor is a temporary role of one worker, and an `ObjectRef` wraps a future. Begin with
`actor_class.py`, and follow `.remote()` to `actor_role.py` and `actor_worker.py`.

    starting and ending   session, runtime_context, program_python
    the command `ray`     command, which `bin/ray` runs
    values                object_ref, values
    cancelling a call     cancellation
    making an actor       decorator, actor_class, options, runtime_env, env_vars, placement,
                          actor_role
    in its process        actor_worker, creation
    calling an actor      actor_handle, signatures, separate_arguments
    several results       results, attempts, method_streams
    tasks                 remote_function, task_functions, task_scheduler, cpu_budget,
                          task_workers, task_runner
    hosts and bundles     hosts, placement_groups
    helpers of Ray        shared_queue, actor_pool, introspection, metrics, and
                          `integrations/ray_collective.py`, which needs another feature
    errors                exceptions, failures, refusals
"""
