"""Connect other libraries to the runtime. Each module imports its library, and only that one.

    transformers.py    A callback for the `Trainer` of transformers, and for TRL's trainers.
    lightning.py       A callback and a `CheckpointIO` for Lightning.
    vllm/              A plug-in through which vLLM's workers receive the trainer's weights.
    ray_collective.py  `ray.util.collective` of our `ray`, on `TensorGroup`.

These serve the first two:

    data_workers.py           Keeps a `DataLoader`'s workers alive until their rank has saved.
    lightning_checkpoints.py  Stores Lightning's checkpoints with `CheckpointManager`.
    stop_signal.py            Notices SIGTERM while a training loop runs.
    trainer_holding.py        Holds Trainer's steps in memory, and resumes from one.
    trainer_order.py          Has a resumed Trainer read the samples in their old order.
    trainer_resume.py         Notices where a resumed Trainer differs from an uninterrupted one.
    trainer_tensors.py        Chooses the tensors that a held step contains.
    trainer_weights.py        Loads the weights that Trainer leaves out of its own checkpoints.
    training.py               Tells the job of steps, phases and checkpoints.

Only our `ray` imports from this package, so none of these libraries is a dependency.
"""
