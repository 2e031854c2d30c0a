"""Move the weights of random pairs of layouts. The roles are `sender`, `near` and `far`."""

import runtime
from tests.support.random_layouts import RandomCase

SENDERS = 3
RECEIVERS = 2
VERSIONS = (0, 1)


def make_case(seed):
    # Some tensors are large enough to travel alone, without a copy.
    return RandomCase(seed, SENDERS, RECEIVERS, max_length=150 if seed % 10 == 0 else 9)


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


def receive(config):
    rank = runtime.current_worker().actor_info.rank
    for seed in range(config["cases"]):
        case = make_case(seed)
        tensors = case.make_receiver_tensors(rank)
        replica = range(RECEIVERS)
        with runtime.WeightReceiver(
            f"case {seed}", tensors, replica=replica, share=False
        ) as policy:
            for version in VERSIONS:
                assert policy.update(min_version=version) == version, case
                assert case.list_wrong_names(tensors, version) == [], case
                assert policy.received_bytes == case.count_needed_bytes(rank), case
    print(f"{config['cases']} cases were exact")
