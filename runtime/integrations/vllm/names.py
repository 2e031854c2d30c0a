"""Name what the plug-in adds to vLLM."""

BACKEND = "peer_runtime"
"""The name that `weight_transfer_config` gives to choose this plug-in."""
WORKER_METHOD = "answer_peer_runtime"
"""The method that vLLM's workers gain. vLLM's own methods for updates return no result."""
