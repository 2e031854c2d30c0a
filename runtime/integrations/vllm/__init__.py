"""Let vLLM's workers receive the weights that a `WeightSender` publishes.

In the process that has the engine, or the URL of its server:

    receiver.py         `VllmWeightReceiver`, which leads the engine through an update.
    engines.py          One interface to `LLM`, `AsyncLLM` and `vllm serve`.
    lifetime.py         Ends the engine with its worker, and the worker with its engine.
    messages.py         What the receiver asks of vLLM's workers, and what they report.

In each of vLLM's worker processes:

    plugin.py           The entry point that vLLM calls in all its processes.
    names.py            The names under which vLLM knows the plug-in.
    worker_link.py      Attaches the process to the job, and answers the receiver's requests.
    rank_weights.py     Fetches a version with a `WeightReceiver`, and knows if the model is whole.
    file_names.py       Converts the tensors to the names and shapes of the model's files.
    versions.py         The releases of vLLM that the plug-in knows.
    transfer_engine.py  The `WeightTransferEngine` through which vLLM starts an update.
    reloading.py        Gives the tensors to vLLM's loader, and finds parameters that it has missed.
    lora_entry.py       Gives vLLM an adapter that has travelled alone.

In the front end of a server:

    restarted_server.py  Refuses requests between a restart and the next update.

Only `plugin.py` and the last four import vLLM.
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
