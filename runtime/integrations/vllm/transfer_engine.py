"""Define the weight-transfer engine that vLLM creates in each of its workers."""

from __future__ import annotations

from typing import Any

import torch
from vllm.distributed.weight_transfer.base import WeightTransferEngine, WeightTransferInitInfo

from runtime.errors import MisuseError
from runtime.integrations.vllm.layerwise import LayerwiseLoader
from runtime.integrations.vllm.rank_weights import RankWeights, UpdateArguments


class PeerRuntimeTransferEngine(WeightTransferEngine):  # type: ignore[misc]
    """Fetches what a `WeightSender` has published. A `VllmWeightReceiver` drives it."""

    init_info_cls = WeightTransferInitInfo
    update_info_cls = UpdateArguments
    supports_draft_weight_update = False

    def __init__(
        self, config: Any, vllm_config: Any, device: torch.device, model: torch.nn.Module
    ) -> None:
        super().__init__(config, vllm_config, device, model)
        self.weights = RankWeights(LayerwiseLoader(model, vllm_config.model_config))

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
        self.weights.update(update_info)

    def finish_weight_update(self) -> None:
        """Do nothing, since `receive_weights` leaves the model ready for use."""

    def shutdown(self) -> None:
        """Free the connections to the senders."""
        self.weights.close()
