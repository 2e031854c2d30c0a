"""An engine fetches two versions although NCCL cannot connect. No thread goes on spinning."""

import common
import psutil

import runtime

common.fetch_as_from_another_host()
weights = common.make_gpu_weights(99)

if common.ME.role == "trainer":
    sender = runtime.WeightSender("policy", weights)
    for version in range(2):
        weights.update(common.make_gpu_weights(version))
        assert not sender.publish(version, wait="engine").failed
else:
    receiver = runtime.WeightReceiver("policy", weights)
    for version in range(2):
        assert receiver.update(min_version=version) == version
        common.assert_version(weights, version)
        assert receiver._state.backend_name == "gloo"

for process in [psutil.Process(), *psutil.Process().children()]:
    assert process.cpu_percent(interval=0.5) < 20
print("passed")
