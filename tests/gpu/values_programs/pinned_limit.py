"""Return more GPU tensors from an async handler than one value may pin."""

import pytest
import standin
import torch

import runtime
from runtime.wire import tensors
from tests.support.gpus import assert_copied

tensors.PINNED_LIMIT = 2048


@runtime.rpc
async def give():
    return [torch.full((256,), float(number), device="cuda") for number in range(3)]


standin.reset()
got = runtime.RoleGroup("pinned_limit")[0].call("give").result()
assert [set(one.tolist()) for one in got] == [{0}, {1}, {2}]
assert_copied(to_pinned=2048, to_pageable=1024)

# What arrives is an ordinary tensor, and the sender's can still be freed, as FSDP frees its own.
assert not any(one._is_view() for one in got)
weight = torch.ones(4, 4, device="cuda")
assert runtime.put(weight).result().untyped_storage().resizable()
weight.untyped_storage().resize_(0)
with pytest.raises(runtime.MisuseError, match="its storage was freed"):
    runtime.put(weight)
print("passed")
