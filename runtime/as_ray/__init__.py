"""Run programs that are written for Ray core, on this runtime.

The folder `import-path` holds a package `ray` that only names what is defined here. It stands first
on the import path of one job (`base/ray_path.py`), and is never installed.

Begin with `actor_class.py`, and follow `.remote()` to `actor_role.py` and `actor_worker.py`.

Here an *actor* is an instance of a class with `@ray.remote`. It runs in a temporary role of one
worker, and its name is that role's alias. Its *maker* is the process that has started it, and owns
the role unless the actor is detached. Its handles carry its *outline*, which describes its methods,
and hold its *life token*, a future without a value. The maker removes the role when that future is
released.

A *reference* is an `ObjectRef`, which wraps a future. A *session* is a process's time from
`ray.init` to `ray.shutdown`. *Resources* are amounts under Ray's names, such as "GPU". A *placement
group* is a user's reservation.
"""
