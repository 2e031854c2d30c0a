"""A student dies while its link connects, and then in the middle of a tensor. The teacher lives."""

import os
import signal
import time

import common
import pytest
import torch

import runtime
from runtime.weights.process_groups.nccl_backend import NcclBackend

LOGITS = torch.arange(6_000_000, dtype=torch.float32)
post = NcclBackend.post


def die_before_round(number):
    """Let this process die when the teacher has had time to post the round `number`."""
    rounds = []

    def post_or_die(backend, messages, ready):
        if len(rounds) == number:
            time.sleep(1)
            os.kill(os.getpid(), signal.SIGKILL)
        rounds.append(messages)
        return post(backend, messages, ready)

    NcclBackend.post = post_or_die


with runtime.TensorGroup("logits", ["teacher", "student"]) as group:
    if common.ME.role == "teacher":
        for _ in range(2):
            with pytest.raises(runtime.PeerLostError, match="student-0"):
                group.send(LOGITS.cuda(), to="student-0")
        group.send(LOGITS.cuda(), to="student-0")
    else:
        if common.ME.restart_count < 2:
            die_before_round(2 * common.ME.restart_count)
        received = group.recv((-LOGITS).cuda(), src="teacher-0")
        assert torch.equal(received.cpu(), LOGITS)
print("passed")
