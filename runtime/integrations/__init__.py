"""Connect other libraries to the runtime. Each module imports its library, and only that one.

    transformers.py  A callback for the `Trainer` of transformers, and for TRL's trainers.
    lightning.py     A callback and a `CheckpointIO` for Lightning.
    vllm.py          A plug-in through which vLLM's workers receive the trainer's weights.

Nothing else in the runtime imports this package, so none of these libraries is a dependency.
"""
