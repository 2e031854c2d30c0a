"""Put a DeepSpeed engine into the state of a checkpoint.

ZeRO trains flat master weights, of which each rank has one partition, and writes them over the
model after each step. So the master weights are saved, and a restore derives the model's from them.
"""

from __future__ import annotations

import itertools
from typing import Any

import torch
import torch.distributed as dist

from runtime.checkpoint.restore.objects import FixedLayout
from runtime.errors import MisuseError

__all__ = ["DeepSpeedState"]

_FORMAT = 1
"""The number of the layout of `DeepSpeedState.state_dict()`."""

_PARAMETER_GROUPS = {
    "DeepSpeedZeroOptimizer": "round_robin_bit16_groups",
    "DeepSpeedZeroOptimizer_Stage3": "fp16_groups",
    "BF16_Optimizer": "bf16_groups",
}
"""By ZeRO's optimizers, the attribute that has the parameters in the master weights' order."""

_COUNTERS = ("global_steps", "global_samples", "skipped_steps")


class DeepSpeedState:
    """Lets `CheckpointManager` save and restore an engine with ZeRO 1, 2 or 3.

    A `DeepSpeedState` has the weights, buffers, optimizer, scheduler, loss scale and step counters.
    Save on all ranks after an optimizer step, and restore on all ranks together. The number of
    ranks, the ZeRO stage and the trained parameters must stay the same at a resume.

    With `exclude_frozen_parameters=True`, your script must load the frozen parameters at each
    start. `export` cannot merge ZeRO's partitions, so use `engine.save_16bit_model()`.
    """

    def __init__(self, engine: Any, *, exclude_frozen_parameters: bool = False) -> None:
        if not hasattr(engine, "zero_optimization_stage"):
            raise MisuseError(
                f"DeepSpeedState got a {type(engine).__name__}: pass the engine, which is the "
                "first value that deepspeed.initialize() returns"
            )
        obstacle = name_obstacle(engine)
        if obstacle is not None:
            raise MisuseError(
                f"DeepSpeedState cannot resume a training with {obstacle}: "
                "use engine.save_checkpoint()"
            )
        self._engine = engine
        groups = getattr(engine.optimizer, _PARAMETER_GROUPS[type(engine.optimizer).__name__])
        trained = {parameter for group in groups for parameter in group}
        self._frozen = {
            name: parameter
            for name, parameter in engine.module.named_parameters()
            if parameter not in trained and not exclude_frozen_parameters
        }
        self._layout = self._describe_layout(groups)

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's part of the engine's state, without copying a tensor."""
        engine = self._engine
        # A restore also calls `state_dict`, and must be refused too: it would leave the accumulated
        # gradients in place for the next step.
        if _has_gradients(engine):
            raise MisuseError(
                "the engine has accumulated gradients, which no checkpoint holds or replaces: "
                "finish the step, and save or restore when engine.global_steps has changed"
            )
        if engine.zero_optimization_partition_weights():
            _clear_padding_of_master_weights(engine.optimizer)
        optimizer = engine.optimizer.state_dict()
        # Leave out the slice mappings, which only DeepSpeed's checkpoint converters use.
        optimizer.pop("param_slice_mappings", None)
        if "loss_scaler" in optimizer:
            optimizer["loss_scaler"] = vars(optimizer["loss_scaler"])
        schedulers = self._collect_schedulers()
        return {
            "layout": self._layout,
            "optimizer": optimizer,
            "untrained": self._collect_untrained(),
            "schedulers": {name: each.state_dict() for name, each in schedulers.items()},
            "counters": {name: getattr(engine, name) for name in _COUNTERS},
        }

    @torch.no_grad()
    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load this rank's part, and gather the model's weights. All ranks call this together."""
        # The layout is None if `CheckpointManager.restore` has already compared it.
        if state["layout"] is not None:
            self._layout.refuse_other(state["layout"], ())
        engine = self._engine
        for name, tensor in self._collect_untrained().items():
            tensor.copy_(state["untrained"][name])
        self._load_optimizer(state["optimizer"])
        for name, scheduler in self._collect_schedulers().items():
            scheduler.load_state_dict(state["schedulers"][name])
        for name in _COUNTERS:
            setattr(engine, name, state["counters"][name])
        engine.micro_steps = engine.global_steps * engine.gradient_accumulation_steps()

    def _load_optimizer(self, saved: dict[str, Any]) -> None:
        optimizer = self._engine.optimizer
        if "loss_scaler" in saved:
            vars(optimizer.loss_scaler).update(saved["loss_scaler"])
            saved = saved | {"loss_scaler": optimizer.loss_scaler}
        # DeepSpeed expects a list with the states of all ranks, but reads only this rank's entry.
        states = [saved] * dist.get_world_size(optimizer.dp_process_group)
        optimizer.load_state_dict(states, load_from_fp32_weights=True)

        # With `save_muon_momentum_buffer_in_memory`, the optimizer steps with separate momentum
        # buffers, which `load_state_dict` does not fill. Copy the loaded values into them.
        momenta = getattr(optimizer, "muon_momentum_buffer_partitioned_groups_flat", {})
        for group, momentum in momenta.items():
            loaded = optimizer.state[optimizer.fp32_partitioned_groups_flat[group]]
            momentum.copy_(loaded["momentum_buffer"])

        if self._engine.zero_optimization_partition_weights():
            optimizer.checkpoint_event_prologue()  # This drops all gathered parameters.
            # Drop the secondary partitions of frozen parameters. ZeRO++ gathers from those, and
            # refreshes them only for trained parameters, so they would keep the old values.
            for parameter in self._frozen.values():
                parameter.ds_secondary_tensor = None
            optimizer.checkpoint_event_epilogue()  # This gathers the small parameters again.
        else:
            optimizer.update_lp_params()

    def _describe_layout(self, groups: list[list[Any]]) -> FixedLayout:
        """Return what decides the meaning of this rank's flat tensors."""
        engine = self._engine
        facts = {
            "format": _FORMAT,
            "world_size": dist.get_world_size(),
            "rank": dist.get_rank(),
            "stage": int(engine.zero_optimization_stage()),
            "optimizer": type(engine.optimizer).__name__,
            "fp16": engine.fp16_enabled(),
            "schedulers": list(self._collect_schedulers()),
            "group_sizes": [len(group) for group in groups],
            "frozen_parameters": len(self._frozen),
            "buffers": len(self._collect_buffers()),
        }
        for number, parameter in enumerate(itertools.chain(*groups, self._frozen.values())):
            shape = list(getattr(parameter, "ds_shape", parameter.shape))
            facts[f"parameter_{number}"] = f"{engine.param_names[parameter]} {shape}"
        return FixedLayout(
            facts,
            advice="resume as it was saved. To change the ranks or the stage after that, call "
            "engine.save_checkpoint(), and convert that with DeepSpeed's ds_to_universal.py",
        )

    def _collect_untrained(self) -> dict[str, Any]:
        """Return the tensors that have no master weights."""
        frozen = {name: take_partition(parameter) for name, parameter in self._frozen.items()}
        return frozen | self._collect_buffers()

    def _collect_buffers(self) -> dict[str, Any]:
        entries = self._engine.module.state_dict(keep_vars=True)
        return {
            name: entry
            for name, entry in entries.items()
            if not isinstance(entry, torch.nn.Parameter)
        }

    def _collect_schedulers(self) -> dict[str, Any]:
        """Return the objects that adjust the learning rate, and the loss scale of autocast."""
        schedulers = {
            "learning_rate": self._engine.lr_scheduler,
            "loss_scale": getattr(self._engine.optimizer, "torch_autocast_gradscaler", None),
        }
        return {name: each for name, each in schedulers.items() if each is not None}


def _has_gradients(engine: Any) -> bool:
    """Return whether a backward pass has run since the last optimizer step.

    `engine.micro_steps` cannot tell: it counts calls of `step()`, which accelerate leaves out.
    """
    optimizer = engine.optimizer
    if type(optimizer).__name__ == "BF16_Optimizer":
        return any(map(any, optimizer.fp32_groups_has_gradients))
    if engine.zero_optimization_partition_weights():
        # Check the flag as well as the counter, since ZeRO-3 adds a backward pass to
        # `micro_step_id` only at the next forward pass.
        is_uncounted = getattr(optimizer, "_epilogue_ran_this_backward", False)
        return bool(is_uncounted or optimizer.micro_step_id > 0)
    return bool(optimizer.micro_step_id >= 0)


def take_partition(parameter: Any) -> Any:
    """Return this rank's partition of a parameter of ZeRO-3, after clearing its padding.

    Any other tensor is returned as it is.
    """
    if not hasattr(parameter, "ds_tensor"):
        return parameter
    _clear_padding(parameter.ds_tensor, parameter)
    return parameter.ds_tensor


def _clear_padding_of_master_weights(optimizer: Any) -> None:
    """Clear the padding in ZeRO-3's flat tensors, which consist of the parameters' partitions."""
    groups = zip(optimizer.fp32_partitioned_groups_flat, optimizer.fp16_groups, strict=True)
    for master_weights, parameters in groups:
        sizes = [parameter.partition_numel() for parameter in parameters]
        partitions = master_weights.detach().split(sizes)
        for partition, parameter in zip(partitions, parameters, strict=True):
            _clear_padding(partition, parameter)


def _clear_padding(partition: Any, parameter: Any) -> None:
    """Write zeros into the part of this rank's partition that lies beyond the parameter's end.

    DeepSpeed 0.19 leaves it uninitialized. A NaN there would look like a diverged training, and
    other values like a changed weight.
    """
    size = partition.numel()
    start = size * dist.get_rank(parameter.ds_process_group)
    value_count = max(parameter.ds_numel - start, 0)
    if value_count < size:
        partition.detach()[value_count:].zero_()


def name_obstacle(engine: Any) -> str | None:
    """Name a feature of the engine that keeps state where `DeepSpeedState` does not reach it."""
    optimizer = type(engine.optimizer).__name__
    offloads = [engine.zero_offload_optimizer(), engine.zero_offload_param()]
    obstacles = {
        "DeepSpeed without ZeRO": not engine.zero_optimization(),
        f"DeepSpeed's {optimizer}": optimizer not in _PARAMETER_GROUPS,
        "offloading to NVMe": any(each and each.device == "nvme" for each in offloads),
        "elastic_checkpoint": engine.zero_elastic_checkpoint(),
        "zero_quantized_nontrainable_weights": engine.zero_quantized_nontrainable_weights(),
        "data_efficiency": engine.data_efficiency_enabled(),
        "a module that has get_extra_state()": any(
            name.endswith("_extra_state") for name in engine.module.state_dict()
        ),
    }
    return next((name for name, is_present in obstacles.items() if is_present), None)
