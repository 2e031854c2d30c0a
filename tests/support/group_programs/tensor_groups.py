"""Use tensor groups between one teacher and two students, with TEST_DEVICE=cuda on GPUs.

Each `check_` function runs on all workers, and prints its name when it has passed. A worker that a
check has killed goes on with that check.
"""

import os
import pickle
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import psutil
import pytest
import torch

import runtime
from runtime.base import waits
from runtime.weights.process_groups import side_group

ACTOR = runtime.current_worker().actor_info
ME = ACTOR.name
TEACHER, FIRST, SECOND = WORKERS = ["teacher-0", "student-0", "student-1"]
ON_GPUS = "TEST_DEVICE" in os.environ
ON_REAL_GPUS = "TEST_REAL_GPUS" in os.environ
DEVICE = torch.device("cpu")
if ON_GPUS:
    # On two GPUs, the second student shares the teacher's.
    DEVICE = torch.device("cuda", WORKERS.index(ME) % torch.cuda.device_count())
ROLES = ["teacher", "student"]


def until(condition):
    deadline = time.monotonic() + 120
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.001)


def tell(event, value=True):
    runtime.kv.put(event, value)


def hear(event):
    return next(runtime.kv.watch(event)).value


def count_up(*shape, dtype=torch.float32):
    return torch.arange(torch.Size(shape).numel(), device=DEVICE).reshape(shape).to(dtype)


def zeros(*shape, dtype=torch.float32):
    return torch.zeros(shape, dtype=dtype, device=DEVICE)


def list_samples():
    """Return pairs of a tensor to send and one to receive it into."""
    with torch.inference_mode():
        made_for_inference = zeros(3, 2).T
    complex_values = torch.complex(count_up(3), count_up(3))
    return [
        (count_up(5_000_001, dtype=torch.int32), zeros(5_000_001, dtype=torch.int32)),
        (count_up(4, 6, dtype=torch.bfloat16).T, zeros(6, 8, dtype=torch.bfloat16)[:, ::2]),
        (count_up(3).expand(2, 3), made_for_inference),
        (count_up(2).requires_grad_() * 2, torch.nn.Parameter(zeros(2))),
        (count_up(6)[1::5], zeros(6)[2::5]),
        (count_up(2)[1], zeros()),
        (count_up(0, 3), zeros(0, 3)),
        (count_up(3, dtype=torch.bool), zeros(3, dtype=torch.bool)),
        (complex_values.conj(), zeros(3, dtype=torch.complex64)),
        (count_up(3).cpu(), zeros(3)),
        (count_up(3), zeros(3).cpu()),
    ]


def check_two_members_need_no_third(group):
    for sent, received in list_samples():
        if ME == TEACHER:
            group.send(sent, to=FIRST)
        elif ME == FIRST:
            assert group.recv(received, src=TEACHER) is received
            assert torch.equal(received.cpu(), sent.cpu())
    if ME != SECOND:
        # Tensors on two GPUs have a side group of their own, as have the two mixed pairs.
        devices = sorted(each.device.type for each in side_group._running_groups)
        assert devices == (["cpu", "cpu", "cuda"] if ON_GPUS else ["cpu"])
    assert not torch.distributed.is_initialized()


def check_broadcasts(group):
    for source in (TEACHER, SECOND):
        tensor = count_up(3, 1_000_000) if source == ME else zeros(3, 1_000_000)
        assert torch.equal(group.broadcast(tensor, src=source), count_up(3, 1_000_000))


def check_both_directions_at_once(group):
    if ME == TEACHER:
        return
    other = FIRST if ME == SECOND else SECOND
    with ThreadPoolExecutor() as pool:
        received = pool.submit(group.recv, zeros(4), src=other)
        until(waits.list_open_waits)
        (wait,) = waits.list_open_waits()
        assert (wait.what, wait.on) == ("recv() of tensor group 'logits'", (other,))
        with pytest.raises(runtime.MisuseError, match="another thread"):
            group.recv(zeros(4), src=other)
        runtime.barrier("both receive")
        group.send(count_up(4), to=other)
        assert torch.equal(received.result(), count_up(4))


def check_a_mismatch_is_refused_on_all_ends(group):
    for wrong in (zeros(3, 2), zeros(2, 3, dtype=torch.int32), zeros(1)):
        tensor = {TEACHER: count_up(2, 3), FIRST: zeros(2, 3), SECOND: wrong}[ME]
        with pytest.raises(runtime.MisuseError, match=r"\(2, 3\), but student-1 receives into"):
            group.broadcast(tensor, src=TEACHER)
        assert ME == TEACHER or not tensor.any()
    if ME == TEACHER:
        with pytest.raises(runtime.MisuseError, match=r"in send\(\), but student-0 is in broad"):
            group.send(zeros(1), to=FIRST)
    elif ME == FIRST:
        with pytest.raises(runtime.MisuseError, match="same order"):
            group.broadcast(zeros(1), src=TEACHER)


def check_bad_arguments(group):
    other = WORKERS[WORKERS.index(ME) - 1]
    for call, words in [
        (lambda: runtime.TensorGroup("x", "teacher"), "give a list"),
        (lambda: runtime.TensorGroup("x", ["judge"]), "is not a member"),
        (lambda: runtime.TensorGroup("x", [*ROLES, "judge"]).members, "has only student, teacher"),
        (lambda: group.send(zeros(1), to=0), "name one of"),
        (lambda: group.send(zeros(1), to=ME), "itself"),
        (lambda: group.send([1], to=other), "not a list"),
        (lambda: group.send(torch.eye(2).to_sparse(), to=other), "dense"),
        (lambda: group.recv(zeros(1).expand(2), src=other), "expanded"),
        (lambda: group.recv(zeros(3).unfold(0, 2, 1), src=other), "share memory"),
        (lambda: group.recv(zeros(1), src=other, timeout=-1), "timeout=-1"),
    ]:
        with pytest.raises(runtime.MisuseError, match=words):
            call()


def check_a_pickled_group_is_the_same(group):
    unpickled = pickle.loads(pickle.dumps(group))
    assert unpickled.name == "logits"
    assert unpickled.members == [FIRST, SECOND, TEACHER]
    assert repr(unpickled) == "TensorGroup('logits', roles=['student', 'teacher'])"


def check_timeouts_lose_no_tensor(group):
    if ME == TEACHER:
        with pytest.raises(runtime.Timeout, match=r"send\(\) .* 0.05 s for student-1"):
            group.send(zeros(1), to=SECOND, timeout=0.05)
        hear("timed out")
        for number in range(30):
            time.sleep(number % 7 * 0.004)
            group.send(zeros(1) + number, to=FIRST)
    elif ME == FIRST:
        with pytest.raises(runtime.Timeout, match=r"recv\(\) .* for teacher-0"):
            group.recv(zeros(1), src=TEACHER, timeout=0)
        tell("timed out")
        numbers = []
        while len(numbers) < 30:
            try:
                numbers.append(group.recv(zeros(1), src=TEACHER, timeout=0).item())
            except runtime.Timeout:
                pass
        assert numbers == list(range(30))


def check_closing_and_interrupting(group):
    if ME == FIRST:
        threading.Timer(0.1, group.close).start()
        for _ in range(2):
            with pytest.raises(runtime.Closed):
                group.recv(zeros(1), src=TEACHER)
        group = runtime.TensorGroup("logits", ROLES)
        signal.signal(signal.SIGALRM, signal.default_int_handler)
        signal.setitimer(signal.ITIMER_REAL, 0.1)
        with pytest.raises(KeyboardInterrupt):
            group.recv(zeros(1), src=TEACHER)
    runtime.barrier("interrupted", role="*")
    tensor = count_up(2) if ME == TEACHER else zeros(2)
    assert group.broadcast(tensor, src=TEACHER).tolist() == [0, 1]


def check_a_death_during_the_wait(group):
    tensor = count_up(2) if ME == TEACHER else zeros(2)
    if ME == SECOND and ACTOR.restart_count == 0:
        hear(f"{TEACHER} waits")
        hear(f"{FIRST} waits")
        time.sleep(0.5)  # The request of the other student is on its way.
        os.kill(os.getpid(), signal.SIGKILL)
    if ME != SECOND:
        threading.Thread(target=lambda: (until(waits.list_open_waits), tell(f"{ME} waits"))).start()
        with pytest.raises(runtime.PeerLostError, match="student-1 is gone") as caught:
            group.broadcast(tensor, src=TEACHER)
        assert (caught.value.role, caught.value.rank) == ("student", 1)
    assert group.broadcast(tensor, src=TEACHER).tolist() == [0, 1]


def check_a_death_during_the_transfer(group):
    if ON_REAL_GPUS:
        return  # Between real GPUs the transfer may be over before the kill.
    if ME == SECOND:
        return
    tensor = zeros(256 << 20, dtype=torch.uint8)
    if ME == TEACHER:
        tell(f"pid {ACTOR.restart_count}", os.getpid())
        group.send(tensor.fill_(1 + ACTOR.restart_count), to=FIRST)
        return
    teacher = psutil.Process(hear("pid 0"))
    # This races with the transfer on purpose. The stand-in GPU does not check such an alias.
    alias = torch.from_dlpack(torch.to_dlpack(tensor))
    threading.Thread(target=lambda: (until(lambda: alias[0].item()), teacher.kill())).start()
    with pytest.raises(runtime.PeerLostError, match="teacher-0 is gone"):
        group.recv(tensor, src=TEACHER)
    assert group.recv(tensor, src=TEACHER).min().item() == 2


def check_a_member_that_has_left(group):
    if ME == TEACHER:
        group.send(count_up(100_000), to=FIRST)
        return
    if ME == FIRST:
        assert torch.equal(group.recv(zeros(100_000), src=TEACHER), count_up(100_000))
    for call in (group.recv, group.send, group.recv):
        with pytest.raises(runtime.PeerLostError, match="teacher-0"):
            call(zeros(1), TEACHER)


if __name__ == "__main__":
    checks = [check for name, check in globals().items() if name.startswith("check_")]
    resumed = runtime.kv.get(f"check of {ME}")
    for number, check in list(enumerate(checks))[resumed:]:
        if number != resumed:
            runtime.barrier(check.__name__, role="*")
        runtime.kv.put(f"check of {ME}", number)
        with runtime.TensorGroup("logits", ROLES) as group:
            check(group)
        print("passed", check.__name__, flush=True)
