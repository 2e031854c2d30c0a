"""Record which datasets are registered, and which of their shards are leased or consumed.

This is a state machine of the control plane. Begin with its requests in `messages.py`, and then
read `state_machine.py`. The readers that send the requests are in `runtime.datasets`.
"""
