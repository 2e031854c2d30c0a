"""Define the weight-transfer engine that vLLM creates in each of its workers."""

from __future__ import annotations

from typing import Any

import torch
import vllm

from runtime.base.tensors.local_shards import is_wrapper
from runtime.errors import MisuseError
from runtime.integrations.vllm.rank_weights import RankWeights, UpdateArguments
from runtime.weights.checksums import take_samples

try:
    from vllm.device_allocator import get_mem_allocator_instance
    from vllm.distributed.weight_transfer.base import WeightTransferEngine, WeightTransferInitInfo
    from vllm.utils.nccl import unpinned_nccl_env

    from runtime.integrations.vllm.reloading import Reloader
except ImportError as error:
    error.add_note(f"peer-runtime supports vLLM 0.32 to 0.36, and this is {vllm.__version__}.")
    raise


class PeerRuntimeTransferEngine(WeightTransferEngine):  # type: ignore[misc]
    """Fetches what a `WeightSender` has published. A `VllmWeightReceiver` drives it."""

    init_info_cls = WeightTransferInitInfo
    update_info_cls = UpdateArguments
    supports_draft_weight_update = False

    def __init__(
        self, config: Any, vllm_config: Any, device: torch.device, model: torch.nn.Module
    ) -> None:
        super().__init__(config, vllm_config, device, model)
        model_config = vllm_config.model_config
        self.weights = RankWeights(Reloader(model, model_config, device), model_config.hf_config)
        # Sample the weights, so that `has_lost_weights` can later see whether a sleep has discarded
        # them. The plug-in is not told of a sleep that comes before a receiver's first request.
        self._first_samples = self._sample_weights() if model_config.enable_sleep_mode else None

    def has_lost_weights(self) -> bool:
        """Return whether a deep sleep has discarded the weights that vLLM has started with."""
        return self._first_samples is not None and self._sample_weights() != self._first_samples

    def _sample_weights(self) -> list[float]:
        """Return a few values of the largest parameter.

        A small one may share its allocation with a buffer, and a deep sleep keeps such allocations.
        """
        plain = (parameter for parameter in self.model.parameters() if not is_wrapper(parameter))
        return take_samples([max(plain, key=torch.numel).data]).flatten().tolist()

    def is_model_asleep(self) -> bool:
        """Return whether sleep mode has taken the memory of the weights.

        The engine's own `is_sleeping` would not do: it holds until the KV cache is awake too.
        """
        if not self.model_config.enable_sleep_mode:
            return False
        allocations = get_mem_allocator_instance().pointer_to_data.values()
        return any(block.tag == "weights" and block.is_asleep for block in allocations)

    def parse_init_info(self, init_dict: dict[str, Any]) -> None:
        """Refuse a trainer that wants to push its weights, as TRL's does."""
        raise MisuseError(
            "this engine fetches its weights from a runtime.WeightSender: update it with "
            'VllmWeightReceiver, or start it with the backend "nccl" for a trainer that sends them'
        )

    def init_transfer_engine(self, init_info: object) -> None:
        """Do nothing, since each update finds its senders through the job."""

    def start_weight_update(self) -> None:
        """Do nothing, since the model is touched only if there is a new version."""

    def update_weights(self, update_info: dict[str, Any]) -> None:
        """Receive the weights. Unlike vLLM's own method, this also works without an accelerator."""
        self.receive_weights(self.parse_update_info(update_info))
        if self.device.type != "cpu":
            torch.accelerator.synchronize()

    def receive_weights(self, update_info: UpdateArguments) -> None:
        """Load the newest version into the model, unless it has that."""
        # In its batch-invariant mode, vLLM sets NCCL variables that the senders do not have. Undo
        # those settings during the update, so that both sides form their group with the same ones.
        # vLLM can do that only with NCCL 2.29.7 or newer, and otherwise warns.
        with unpinned_nccl_env():
            self.weights.update(update_info)

    def finish_weight_update(self) -> None:
        """Do nothing, since `receive_weights` leaves the model ready for use."""

    def shutdown(self) -> None:
        """Free the connections to the senders."""
        self.weights.close()
