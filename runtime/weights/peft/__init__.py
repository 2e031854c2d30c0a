"""Send the weights of a model of peft: its LoRA adapter alone, or merged into its base.

Begin with `adapters.py` for the adapter, and with `lora.py` for the merged weights.
"""
