"""Fetch the weights of one rank of an engine, and know whether its model may be used."""

from __future__ import annotations

import logging
from dataclasses import dataclass
from typing import Any, Protocol

import torch

from runtime.base.logs import advisory
from runtime.base.tensors.tensor_names import PEFT_PREFIX
from runtime.errors import MisuseError, RuntimeFault, join_names
from runtime.integrations.vllm.file_names import FileNameConverter
from runtime.weights.messages import AdapterDescription
from runtime.weights.receive.loader_use import NamedTensors, find_ignored_tensors
from runtime.weights.receiver import DelegateReceiver

logger = logging.getLogger(__name__)

_MAX_NAMES_IN_WARNING = 5


class ModelLoader(Protocol):
    """Replaces all weights of an engine's model, batch by batch."""

    def begin(self) -> None:
        """Prepare for a first batch, and drop what an unfinished load has left."""

    def load(self, batch: NamedTensors) -> None:
        """Load whole tensors that have the names of the model's files."""

    def finish(self) -> None:
        """Make the model ready for use. Raise `MisuseError` if a parameter has not been loaded."""


@dataclass
class UpdateArguments:
    """The arguments of a `WeightReceiver` and of its `update`."""

    name: str
    replica: tuple[str, ...]
    on_behalf_of: str
    min_version: int | None
    timeout: float | None


class RankWeights:
    """The weights of one rank. They start as those of the model's files, which have no version."""

    def __init__(self, loader: ModelLoader, hf_config: Any = None) -> None:
        self.version: int | None = None
        self.has_base_model = True
        """Whether the weights are still those of the model's files, apart from an adapter."""
        self.adapter: AdapterDescription | None = None
        self.adapter_tensors: dict[str, torch.Tensor] = {}
        """The adapter that the last update has fetched, if any, for whoever gives it to vLLM."""
        self.converter = FileNameConverter(hf_config)
        self._loader = loader
        self._why_unusable: str | None = None
        """Why the weights must not be used, or None while they are whole."""
        self._receiver: DelegateReceiver | None = None
        self._receiver_key: tuple[str, tuple[str, ...]] | None = None
        self._loaded_names: set[str] = set()
        """The tensors that the running attempt has loaded."""
        self._converted_names: set[str] = set()
        """The names under which the loader has got them."""
        self._ignored_names: list[str] = []
        self._has_loaded_once = False
        """Only the first load looks for ignored tensors, since that slows it down."""

    @property
    def is_whole(self) -> bool:
        """Return whether all weights belong to one version, or all to the model's files."""
        return self._why_unusable is None

    def find_publication(self, name: str) -> int:
        """Return the number of the publication of `name` that the replica wholly has, or 0."""
        if self._receiver is None or self._receiver.name != name:
            return 0
        return self._receiver.publication

    def check_whole(self) -> None:
        """Raise `RuntimeFault` if the model must not be used."""
        if self._why_unusable is not None:
            raise RuntimeFault(
                f"vLLM must not generate, since its weights are not whole: {self._why_unusable}. "
                "Let update() succeed before the next request"
            )

    def take_ignored_names(self) -> tuple[str, ...]:
        """Return the tensors that the first update has ignored. Later calls return none."""
        names = tuple(self._ignored_names)
        self._ignored_names = []
        return names

    def update(self, arguments: UpdateArguments) -> None:
        """Load the newest version, unless the replica has it."""
        receiver = self._get_or_create_receiver(arguments)
        try:
            version = receiver.update(arguments.min_version, arguments.timeout)
            if self._loaded_names:
                if self.adapter is None:
                    self._finish_loading(arguments.name)
                self._why_unusable = None
            elif version != self.version:
                raise MisuseError(f"the weights {arguments.name!r} have no tensors")
            self.version = version
        except BaseException as error:
            if self._loaded_names:
                self._ignored_names = []
                self.invalidate(f"an update has failed half-way ({error})")
            raise
        finally:
            self._loaded_names = set()

    def invalidate(self, reason: str) -> None:
        """Forbid the use of the weights, and have the next update fetch them in any case."""
        self._why_unusable = self._why_unusable or reason
        self.version = None
        self.close()

    def close(self) -> None:
        """Stop receiving. A later update starts anew."""
        if self._receiver is not None:
            self._receiver.close()
            self._receiver = None

    def _get_or_create_receiver(self, arguments: UpdateArguments) -> DelegateReceiver:
        key = (arguments.name, tuple(arguments.replica))
        if key != self._receiver_key:
            self.close()
            self._receiver_key = key
            self._has_loaded_once = False
        if self._receiver is None:
            self._receiver = DelegateReceiver(
                arguments.name, self._load_batch, arguments.replica, arguments.on_behalf_of
            )
        return self._receiver

    def _load_batch(self, batch: NamedTensors) -> None:
        """Pass a batch from the receiver on to the loader, which an attempt's first one resets."""
        names = {name for name, _ in batch}
        # When a sender fails, the receiver starts over, perhaps with another version.
        is_new_attempt = not self._loaded_names or not self._loaded_names.isdisjoint(names)
        if is_new_attempt:
            assert self._receiver is not None
            self._loaded_names = set()
            self.adapter = self._receiver.adapter
            self.adapter_tensors = {}
        if self.adapter is not None:
            self._loaded_names |= names
            self.adapter_tensors |= {name: tensor.cpu() for name, tensor in batch}
            return

        if any(name.startswith(PEFT_PREFIX) for name in names):
            raise MisuseError(
                "the published weights are those of a model of peft, whose names vLLM does not "
                "know: create the sender with adapter_only=True or merge_lora=True"
            )
        self._loaded_names |= names
        if is_new_attempt:
            self.has_base_model = False
            self._ignored_names = []
            self._converted_names = set()
            self.converter.reset()
            self._loader.begin()
        if converted := self.converter.convert(batch):
            self._load_converted(converted)

    def _finish_loading(self, name: str) -> None:
        if held_back := self.converter.flush():
            self._load_converted(held_back)
        self._loader.finish()
        if not self._has_loaded_once:
            self._warn_of_missing_tensors(name)
        self._has_loaded_once = True

    @advisory
    def _warn_of_missing_tensors(self, name: str) -> None:
        """Warn of gaps that the loader does not notice, as in a padded layer or a bias."""
        missing = self.converter.list_missing(self._converted_names)
        if not missing:
            return
        unknown = self.converter.list_unknown(self._converted_names)
        doubt = ""
        if unknown:
            # vLLM also accepts some names that transformers does not.
            unknown_text = join_names(unknown, _MAX_NAMES_IN_WARNING)
            doubt = (
                f". It cannot be checked whether these unknown ones replace them: {unknown_text}"
            )
        logger.warning(
            "the weights %r lack these tensors of the model, so vLLM's answers may not be the "
            "trainer's: %s%s. Publish the whole module, which includes its buffers",
            name,
            join_names(missing, _MAX_NAMES_IN_WARNING),
            doubt,
        )

    def _load_converted(self, batch: NamedTensors) -> None:
        self._converted_names.update(name for name, _ in batch)
        if self._has_loaded_once:
            self._loader.load(batch)
        else:
            self._ignored_names += find_ignored_tensors(batch, self._loader.load)
