"""Train with each library, without our callbacks."""

import tiny
import with_lightning
import with_transformers
from accelerate.state import AcceleratorState


def train_with_each():
    """Return a hash of the weights that each library ends with."""
    models = {}
    trainers = {
        "trainer": with_transformers.make_trainer,
        "sft": with_transformers.make_sft_trainer,
        "grpo": with_transformers.make_grpo_trainer,
    }
    for name, make_trainer in trainers.items():
        trainer = make_trainer(name)
        untrained = tiny.hash_weights(trainer.model)
        trainer.train()
        assert tiny.hash_weights(trainer.model) != untrained, name
        models[name] = trainer.model
    models["accelerate"] = with_transformers.train_with_accelerate()
    AcceleratorState._reset_state()  # Under accelerate, Lightning's loader would be refused.
    models["lightning"] = with_lightning.fit(with_lightning.make_trainer())
    return {name: tiny.hash_weights(model) for name, model in models.items()}
