"""An engine returns to NCCL after /dev/shm was full. The trainer publishes from host memory."""

import itertools
import os
import time

import common

import runtime

weights = common.make_gpu_weights(99)

if common.ME.role == "trainer":
    room = os.statvfs("/dev/shm")
    with open("/dev/shm/batches", "wb") as file:
        os.posix_fallocate(file.fileno(), 0, room.f_bavail * room.f_frsize - (8 << 20))
    sender = runtime.WeightSender("policy", {})
    for version in itertools.count():
        sender.publish(version, tensors=common.make_weights(version))
        backend = next(runtime.kv.watch(f"backend/{version}")).value
        if version == 0:
            assert backend == "gloo"
            os.unlink("/dev/shm/batches")
        if backend == "NCCL":
            break
        time.sleep(0.5)
else:
    receiver = runtime.WeightReceiver("policy", weights)
    for version in itertools.count():
        assert receiver.update(min_version=version) == version
        common.assert_version(weights, version)
        runtime.kv.put(f"backend/{version}", receiver._state.backend_name)
        if receiver._state.backend_name == "NCCL":
            break
print("passed")
