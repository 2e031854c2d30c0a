"""Let vLLM's workers receive the weights that a `WeightSender` publishes.

Begin with `receiver.py`, which runs in the process that has the engine or the URL of its server.
Then read `plugin.py`, the entry point that vLLM calls in all its own processes. The receiver's side
does not import vLLM.
"""

from typing import TYPE_CHECKING

from runtime.base.exports import export_lazily

# Export lazily, since vLLM imports this package in all its processes, even if nobody uses the
# plug-in.
if TYPE_CHECKING:
    from runtime.integrations.vllm.middleware import RequireToken as RequireToken
    from runtime.integrations.vllm.receiver import VllmWeightReceiver as VllmWeightReceiver

__all__ = ["RequireToken", "VllmWeightReceiver"]
export_lazily(__name__)
