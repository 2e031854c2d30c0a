"""Move the weights of random pairs of layouts. The roles are `sender`, `near` and `far`."""

import pytest
import torch

import runtime
from runtime.weights.planning import plan
from tests.support.random_layouts import RandomCase, read_bits

SENDERS = 3
RECEIVERS = 2
VERSIONS = (0, 1)


def make_case(seed):
    # Some tensors are large enough to travel alone, without a copy.
    max_length = 150 if seed % 10 == 0 else 9
    return RandomCase(seed, SENDERS, RECEIVERS, max_length, layers=1 + seed % 4)


def send(config):
    rank = runtime.current_worker().actor_info.rank
    for seed in range(config["cases"]):
        tensors = {}
        with runtime.WeightSender(f"case {seed}", tensors) as sender:
            for version in VERSIONS:
                tensors.update(make_case(seed).make_sender_tensors(rank, version))
                report = sender.publish(version, wait=["near", "far"])
                assert not report.failed, report
            sender.release()

    # These shards pose as whole tensors.
    with runtime.WeightSender("unequal", {"w": torch.full([4], 10.0**rank)}) as sender:
        sender.publish(0)
        for role in ("near", "far"):
            next(runtime.kv.watch(f"refused by {role}"))


def receive(config):
    # With so small batches, a sender that holds whole tensors has to pause between them.
    plan.BATCH_BYTES = 500
    for seed in range(config["cases"]):
        if seed % 3 == 1:
            receive_by_loader(make_case(seed))
        else:
            receive_in_place(make_case(seed))

    unequal = runtime.WeightReceiver("unequal", load=len, replica=range(RECEIVERS))
    with pytest.raises(runtime.MisuseError, match="sender-1 publish the same part of 'w'"):
        unequal.update()
    runtime.kv.put(f"refused by {runtime.current_worker().actor_info.role}", True)
    print(f"{config['cases']} cases were exact")


def open_receiver(case, **destination):
    name = f"case {case.seed}"
    verify = case.seed % 2 == 1
    return runtime.WeightReceiver(
        name, **destination, replica=range(RECEIVERS), verify=verify, share=False
    )


def receive_in_place(case):
    rank = runtime.current_worker().actor_info.rank
    tensors = case.make_receiver_tensors(rank)
    with open_receiver(case, tensors=tensors) as policy:
        for version in VERSIONS:
            assert policy.update(min_version=version) == version, case
            assert case.list_wrong_names(tensors, version) == [], case
            assert policy.received_bytes == case.count_needed_bytes(rank), case


def receive_by_loader(case):
    loaded = {}
    with open_receiver(case, load=loaded.update) as policy:
        for version in VERSIONS:
            assert policy.update(min_version=version) == version, case
            for name in case.tensors:
                assert read_bits(loaded[name]) == read_bits(case.make_whole(name, version)), case
