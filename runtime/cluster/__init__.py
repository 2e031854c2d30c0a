"""Worker groups: one program drives many workers. A group is a role that is added to the program's job."""

from runtime.cluster.group_worker import ddp as ddp
from runtime.cluster.group_worker import init_process_group as init_process_group
