"""Broadcast GPU tensors, which must reach shared memory without a whole copy on the way."""

import collections

import torch

import runtime

MIB = 1 << 20
Pair = collections.namedtuple("Pair", "first second")


def read_peak():
    with open("/proc/self/status") as status:
        return next(int(line.split()[1]) << 10 for line in status if line.startswith("VmHWM"))


def make(seed):
    generator = torch.Generator().manual_seed(seed)
    return torch.rand(9 * MIB // 4 + 1, generator=generator)


@runtime.rpc
def load_weights(weights, version):
    return all(torch.equal(tensor, make(version)) for tensor in weights.values())


@runtime.rpc
def ignore(weights):
    pass


@runtime.rpc
def give():
    tensor = make(5).cuda()
    return Pair(tensor, tensor[::2])  # a pickle, with a tensor that has gaps


group = runtime.RoleGroup("straight")
# The second and third go into memory that was used before.
for version in range(3):
    weights = {"a": make(version).cuda(), "b": make(version).cuda()}
    weights["tied"] = weights["a"]
    assert group.broadcast(weights, version=version).result() == [True]

pair = group[0].call("give").result()
assert torch.equal(pair.first, make(5))
assert torch.equal(pair.second, make(5)[::2])

# New shared memory is written as a file, and so does not count as this process's.
weights = {number: torch.ones(8 * MIB, device="cuda") for number in range(8)}
with open("/proc/self/clear_refs", "w") as file:
    file.write("5")  # resets the peak
before = read_peak()
group.broadcast(weights, "ignore").result()
assert read_peak() - before < 64 * MIB, "a quarter of the weights"
print("passed")
