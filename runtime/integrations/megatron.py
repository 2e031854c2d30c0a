"""Put the model, the optimizer and the generators of Megatron-Core into a checkpoint's state.

Each rank saves its own tensors, together with its place in Megatron's `parallel_state`. The entries
show torch's modules and optimizers in their `state_dict()`, which a restore fills in place. So
`load_state_dict` has only the rest to do.
"""

from __future__ import annotations

from typing import Any

import torch
from megatron.core import parallel_state
from megatron.core.optimizer import ChainedOptimizer, MegatronOptimizer
from megatron.core.tensor_parallel import random as megatron_random
from megatron.core.utils import unwrap_model

from runtime.checkpoint.random_state import RandomState
from runtime.checkpoint.restore.objects import FixedLayout
from runtime.errors import MisuseError

__all__ = ["MegatronModelState", "MegatronOptimizerState", "MegatronRandomState"]

_FORMAT = 1
"""The number of the format in which these entries are saved."""

_UNSUPPORTED_OPTIONS = (
    "use_megatron_fsdp",
    "fp8_param_gather",
    "fp4_param_gather",
    "optimizer_cpu_offload",
    "use_precision_aware_optimizer",
)
"""The options with which Megatron keeps weights where these entries do not reach them."""


class _InPlaceEntry:
    """An entry whose tensors `CheckpointManager.restore` fills before it calls the entry."""

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Refuse any other caller, since nothing would have been filled."""
        # `CheckpointManager.restore` compares the `FixedLayout` itself and passes None in its
        # place. So any other value comes from another caller.
        if state["layout"] is not None:
            raise MisuseError(
                f"a {type(self).__name__} cannot load a dict: "
                "put it into the state that you pass to CheckpointManager.restore()"
            )


class MegatronModelState(_InPlaceEntry):
    """Lets `CheckpointManager` save a model, and restore it in the same parallel layout.

    `model` is Megatron's `DistributedDataParallel`, or the list of them in a virtual pipeline. A
    model that is not trained needs no `DistributedDataParallel`. With `overlap_param_gather`, a
    save first gathers the weights, so all ranks must save together.

    If you restore the model without its optimizer, call `optimizer.reload_model_params()`, or the
    next step overwrites the restored weights with the old master weights.
    """

    def __init__(self, model: Any) -> None:
        self._chunks: Any = torch.nn.ModuleList(
            model if isinstance(model, list | tuple) else [model]
        )
        for chunk in self._chunks:
            _refuse_unsupported_options(getattr(chunk, "ddp_config", None))

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's chunks of the model, with the weights of the last step."""
        for chunk in self._chunks:
            if hasattr(chunk, "ddp_config") and chunk.ddp_config.overlap_param_gather:
                # Gather the parameters now. With `overlap_param_gather`, the other ranks' updates
                # would arrive only during the next forward pass.
                chunk.start_param_sync(force_sync=True)

        # Record the global layer numbers in the layout. The names of the weights do not show them,
        # since they count each chunk's layers from 0.
        numbers = {getattr(module, "layer_number", None) for module in self._chunks.modules()}
        return {
            "layout": _describe_layout(layers=sorted(filter(None, numbers))),
            "chunks": [unwrap_model(chunk) for chunk in self._chunks],
        }


class MegatronOptimizerState(_InPlaceEntry):
    """Lets `CheckpointManager` save and restore an optimizer from `get_megatron_optimizer`.

    A `MegatronOptimizerState` has the master weights, the moments, the loss scale, and the
    `OptimizerParamScheduler` if you pass one. The distributed optimizer's own `state_dict()` lacks
    the master weights and the moments. The parallel layout and the sizes of the gradient buckets
    must stay the same at a resume.
    """

    def __init__(self, optimizer: Any, scheduler: Any = None) -> None:
        if not isinstance(optimizer, MegatronOptimizer):
            raise MisuseError(
                f"MegatronOptimizerState got a {type(optimizer).__name__}: pass what "
                "get_megatron_optimizer() returns. An optimizer of torch is an entry by itself"
            )
        self._optimizers = _list_chained_optimizers(optimizer)
        self._scheduler = scheduler

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's part of the optimizer, without copying a tensor."""
        # Record the bucket sizes in the layout, since they decide which parameters a rank of the
        # distributed optimizer trains.
        buffers = [buffer for each in self._optimizers for buffer in getattr(each, "buffers", ())]
        chained = [
            {
                # Wrap the master weights in a module, so that a restore fills them in place,
                # without a second copy on the GPU.
                "master_weights": torch.nn.ParameterList(each.get_parameters()),
                "optimizer": each.optimizer,
                "loss_scale": getattr(each, "grad_scaler", None),
            }
            for each in self._optimizers
        ]
        return {
            "layout": _describe_layout(
                bucket_sizes=[
                    bucket.grad_data.numel() for each in buffers for bucket in each.buckets
                ],
                has_scheduler=self._scheduler is not None,
            ),
            "chained": chained,
            "scheduler": None if self._scheduler is None else self._scheduler.state_dict(),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the scheduler. `CheckpointManager.restore` has filled the rest."""
        super().load_state_dict(state)
        if self._scheduler is not None:
            # Reset the count, since Megatron's `load_state_dict` adds the saved steps to it.
            self._scheduler.num_steps = 0
            self._scheduler.load_state_dict(state["scheduler"])


class MegatronRandomState(_InPlaceEntry):
    """Saves the random generators of `RandomState`, and those of Megatron's dropout."""

    def state_dict(self) -> dict[str, Any]:
        """Return the present states of this rank's generators."""
        generators = megatron_random.get_cuda_rng_tracker().get_states()
        return {
            "layout": _describe_layout(),
            "random": RandomState(),
            "tracked": {
                name: megatron_random.convert_cuda_rng_state(generator)
                for name, generator in generators.items()
            },
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Set Megatron's generators. `CheckpointManager.restore` has set the others."""
        super().load_state_dict(state)
        tracker = megatron_random.get_cuda_rng_tracker()
        is_graph_safe = megatron_random.is_graph_safe_cuda_rng_tracker(tracker)
        tracker.set_states(
            {
                name: megatron_random.convert_cuda_rng_state(saved, to_graphable=is_graph_safe)
                for name, saved in state["tracked"].items()
            }
        )


def _describe_layout(**more: Any) -> FixedLayout:
    """Return what decides which shards this rank has. A refusal names the first difference."""
    groups = {
        "tensor": parallel_state.get_tensor_model_parallel_group(),
        "pipeline": parallel_state.get_pipeline_model_parallel_group(),
        "context": parallel_state.get_context_parallel_group(),
        "data": parallel_state.get_data_parallel_group(),
        "expert": parallel_state.get_expert_model_parallel_group(),
        "expert_tensor": parallel_state.get_expert_tensor_parallel_group(),
    }
    facts = {
        "format": _FORMAT,
        **{f"{name}_parallel_size": group.size() for name, group in groups.items()},
        **{f"{name}_parallel_rank": group.rank() for name, group in groups.items()},
    }
    return FixedLayout(
        facts | more,
        advice="resume as it was saved. To move the weights to another layout, save them as "
        "runtime.TensorShards, restore only those, and call optimizer.reload_model_params()",
    )


def _list_chained_optimizers(optimizer: Any) -> list[Any]:
    """Return the optimizers in a chain, such as one for dense layers and one for experts."""
    if not isinstance(optimizer, ChainedOptimizer):
        _refuse_unsupported_options(optimizer.config)
        return [optimizer]
    return [
        each for link in optimizer.chained_optimizers for each in _list_chained_optimizers(link)
    ]


def _refuse_unsupported_options(config: Any) -> None:
    for option in _UNSUPPORTED_OPTIONS:
        if getattr(config, option, False):
            raise MisuseError(
                f"a training with Megatron's {option} cannot be resumed from this entry: "
                "turn that off, or save with megatron.core.dist_checkpointing"
            )
