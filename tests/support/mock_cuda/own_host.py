"""Let a worker stand for another host than the machine on which it runs."""

import dataclasses
import os

from runtime.calls import context


def adopt_host_of_nccl():
    """Make weight sync and `TensorGroup` believe in the host that `NCCL_HOSTID` names, if any."""
    host = os.environ.get("NCCL_HOSTID")
    if host is None:
        return
    spec = context.get_identity()
    info = dataclasses.replace(spec.info, host=host)
    context.set_identity(dataclasses.replace(spec, info=info))
