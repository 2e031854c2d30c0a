"""Let vLLM's workers receive the weights that a `WeightSender` publishes.

Begin with `receiver.py`, which runs in the process that has the engine or the URL of its server.
Then read `plugin.py`, the entry point that vLLM calls in all its own processes. The receiver's side
does not import vLLM.
"""

from typing import TYPE_CHECKING

from runtime.base.exports import LazyExports

# vLLM imports this package in all its processes, also where nobody uses the plug-in.
_exports = LazyExports(__name__, {"runtime.integrations.vllm.receiver": ["VllmWeightReceiver"]})
__all__ = ["VllmWeightReceiver"]
__dir__ = _exports.list_names

if TYPE_CHECKING:
    from runtime.integrations.vllm.receiver import VllmWeightReceiver
else:
    __getattr__ = _exports.find
