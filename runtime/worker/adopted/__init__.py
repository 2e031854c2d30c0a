"""Do for a rank of torchrun, srun or mpirun what our launcher does for its own workers.

`worker/embedded.py` calls all of it. Begin with `held_steps.py`.
"""
