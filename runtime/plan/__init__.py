"""Turn a job and its hosts into a plan: which worker runs where, with which devices and variables.

Nothing here starts a process. A plan is a value that can be printed, compared and tested. Begin
with `plan.py`, which declares it, and `planning.py`, which makes it.

An *assignment* is everything that the launcher tells one agent about the job. A *preload* is a
module that a zygote imports. It is *derived* if the runtime has chosen it from the program's
source. A role's *own files* are its entry, and the files of the project that it imports. `restart`
checks them.
"""
