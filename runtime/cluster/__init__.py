"""Worker groups: one program drives many workers. A group is a role that is added to the program's job."""

from runtime.cluster.hosting import ddp as ddp
from runtime.cluster.hosting import init_process_group as init_process_group
