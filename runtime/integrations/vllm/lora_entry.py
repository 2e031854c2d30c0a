"""Keep a published adapter among vLLM's LoRA entries, and apply it to every request.

The entry always has the same name and id, so no old version remains. It is given to the requests in
the worker, since a caller that forgot to name it would silently get the base model's answer.
"""

from __future__ import annotations

import json
import tempfile
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from safetensors.torch import save_file
from vllm import envs
from vllm.lora.request import LoRARequest
from vllm.model_executor.models.utils import is_pp_missing_parameter

from runtime.base import private_names
from runtime.base.tensors.tensor_names import PEFT_PREFIX
from runtime.errors import MisuseError, join_names
from runtime.integrations.vllm.rank_weights import RankWeights
from runtime.weights.messages import WeightSample
from runtime.weights.peft.base_samples import check_same_base, sample_files

_LORA_ID = 1_000_000_000
"""vLLM counts the ids of its own entries from 1."""
_MAX_NAMES_IN_MESSAGE = 5


class LoraEntry:
    """The adapter of one of vLLM's workers."""

    def __init__(self, worker: Any, weights: RankWeights) -> None:
        self._worker = worker
        self._weights = weights
        self._lora_request: Any = None
        self._checked_samples: Mapping[str, WeightSample] | None = None

    def load(self) -> None:
        """Replace the entry by the adapter that was fetched last, or raise `MisuseError`."""
        adapter = self._weights.adapter
        assert adapter is not None
        rank = max(settings.rank for settings in adapter.layers.values())
        lora_config = self._worker.vllm_config.lora_config
        if lora_config is None or lora_config.max_lora_rank < rank:
            raise MisuseError(
                f"the senders publish an adapter of rank {rank}: start vLLM with enable_lora=True "
                "and a max_lora_rank of at least that, or with --enable-lora and --max-lora-rank"
            )
        backend = self._worker.vllm_config.parallel_config.distributed_executor_backend
        # Refuse vLLM's older executor for Ray. It calls the model runner directly, so our `apply`
        # would never run.
        if backend == "ray" and not getattr(envs, "VLLM_USE_RAY_V2_EXECUTOR_BACKEND", True):
            raise MisuseError(
                "vLLM's older executor for Ray would run requests without the adapter: unset "
                "VLLM_USE_RAY_V2_EXECUTOR_BACKEND, or publish with merge_lora=True"
            )
        load_format = self._worker.vllm_config.load_config.load_format
        has_lost_weights = self._worker.weight_transfer_engine.has_lost_weights()
        if not self._weights.has_base_model or has_lost_weights or load_format == "dummy":
            raise MisuseError(
                "an adapter needs the weights of the model's files, which vLLM does not have after "
                'sleep(level=2), an update of all weights, or load_format="dummy". Start the '
                "engine from those files, and let it sleep at level 1"
            )
        if adapter.base_samples != self._checked_samples:
            self._check_base_model(adapter.base_samples)
            self._checked_samples = adapter.base_samples

        # safetensors refuses tied tensors, so each is copied.
        scaled = {name: tensor.clone() for name, tensor in self._weights.adapter_tensors.items()}
        # Multiply each layer's scaling into its `lora_B`. Then a single config with a scaling of 1
        # also covers rsLoRA and layers of different ranks.
        for layer, settings in adapter.layers.items():
            name = f"{PEFT_PREFIX}{layer}.lora_B.weight"
            scaled[name] = scaled[name].float() * settings.scaling
        config = {"r": rank, "lora_alpha": rank, "target_modules": list(adapter.layers)}

        # vLLM reads an adapter only from files. A temporary folder is enough, since vLLM never
        # reads a pinned adapter again.
        with tempfile.TemporaryDirectory(prefix="peer-runtime-adapter-") as folder:
            Path(folder, "adapter_config.json").write_text(json.dumps(config))
            save_file(scaled, Path(folder, "adapter_model.safetensors"))
            self._lora_request = LoRARequest("peer_runtime", _LORA_ID, folder)
            self._worker.remove_lora(_LORA_ID)
            self._worker.add_lora(self._lora_request)
            self._worker.pin_lora(_LORA_ID)
        self._check_all_layers_are_applied()

    def apply(self, new_requests: Iterable[Any]) -> None:
        """Prepare a step of the model, and give the adapter to the requests that name no other."""
        if _LORA_ID not in self._worker.list_loras():
            self.load()  # Load the adapter again, since vLLM drops all adapters after a dummy run.
        for request in new_requests:
            request.lora_request = request.lora_request or self._lora_request

    def _check_base_model(self, offered: Mapping[str, WeightSample]) -> None:
        """Compare with the model's files, since vLLM's own tensors are fused, cut and packed."""
        config = self._worker.vllm_config
        file_names = {name: self._weights.converter.find_file_name(name) for name in offered}
        in_files = {key: offered[name] for name, key in file_names.items() if key is not None}
        found = sample_files(
            config.model_config.model,
            frozenset(in_files),
            config.model_config.revision,
            config.load_config.download_dir,
        )
        check_same_base(found, in_files)

    def _check_all_layers_are_applied(self) -> None:
        """Refuse an adapter of which vLLM has skipped some layers, as it does without a word."""
        worker_manager = self._worker.model_runner.lora_manager
        private_names.require("loading an adapter", "vllm", worker_manager, "_adapter_manager")
        manager = worker_manager._adapter_manager
        skipped = [
            name
            for name in manager.get_adapter(_LORA_ID).loras
            if not is_pp_missing_parameter(name, manager.model)
            and not self._applies_adapter(name, manager.modules.get(name))
        ]
        if skipped:
            raise MisuseError(
                f"vLLM does not apply an adapter to {join_names(skipped, _MAX_NAMES_IN_MESSAGE)}: "
                "leave those layers out of target_modules, or publish with merge_lora=True"
            )

    def _applies_adapter(self, name: str, layer: Any) -> bool:
        if name.endswith(".kv_b_proj"):
            # Versions of vLLM without this method decode with a copy of the weight, to which the
            # adapter is not applied.
            return hasattr(layer, "apply_mla_absorbed_kv_b_lora")
        model_type = self._worker.vllm_config.model_config.hf_config.model_type
        if model_type.startswith("llama4") and name.endswith(".qkv_proj"):
            return False  # vLLM permutes the rows of this weight, but not those of its adapter.
        return layer is not None
