"""Die twice of SIGKILL, and then check the limit of open files and the job's folder."""

import os
import resource
import signal
from pathlib import Path

import runtime
from runtime.checkpoint.identity import identify_saver

soft_limit, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
assert soft_limit == min(65536, hard_limit)

runtime.current_worker().report(step=1)
runtime.barrier("all have their files")
if int(os.environ["RUNTIME_INCARNATION"]) < 2:
    os.kill(os.getpid(), signal.SIGKILL)

# The names of a process's files begin with its rank and a token of its own.
job_folder = Path(identify_saver().agent_socket).parent
processes = {tuple(path.name.split(".")[:2]) for path in job_folder.glob("[0-9]*")}
assert len(processes) == int(os.environ["WORLD_SIZE"]), processes
runtime.barrier("all have looked")
