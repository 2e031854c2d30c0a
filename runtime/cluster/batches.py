"""`BatchedDataDict`: columns of one length, and the ways to cut and join their rows."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator, Mapping, Sequence
from copy import copy
from difflib import get_close_matches
from functools import cache
from itertools import accumulate, chain, pairwise
from typing import Any, Self

import numpy as np
import torch

from runtime.base.checks import check_int
from runtime.cluster import packing
from runtime.cluster.columns import (
    Joiner,
    copy_objects,
    count_rows,
    is_pandas,
    is_tensordict,
    move,
    require_same_columns,
    split_into_columns,
    take_rows,
    truncate,
)
from runtime.errors import MisuseError, suggest_name

log = logging.getLogger(__name__)

_BUDGET, _LENGTHS = "max_tokens_per_microbatch", "input_lengths_key"
_ROUND, _PAD = "sequence_length_round", "sequence_length_pad_multiple"
_SETTINGS = (_BUDGET, _LENGTHS, _ROUND, _PAD, "input_key", "algorithm")
_ALGORITHMS = (
    "concatenative",
    "first_fit_decreasing",
    "modified_first_fit_decreasing",
    "first_fit_shuffle",
    "best_fit_decreasing",
)


class BatchedDataDict(dict[str, Any]):
    """A dict of columns, whose first dimension is the row: tensors, arrays, lists, pandas columns
    and TensorDicts. It can be made of a TensorDict, a DataFrame or a tokenizer's result. Methods give
    a new one unless they say otherwise.

    A shard for dynamic batching or packing has `micro_batch_indices` and `micro_batch_lengths`, each a list for each global batch."""

    micro_batch_indices: list[list[list[int]]] | None = None
    micro_batch_lengths: list[list[int]] | None = None
    _input_key: str | None = ""
    """None in a packed shard."""

    def __init__(self, data: Mapping[str, Any] | None = None, **columns: Any) -> None:
        given = {} if data is None else split_into_columns(data)
        super().__init__(given, **columns)

    @property
    def size(self) -> int:
        """The number of rows. Raises `MisuseError` if the columns differ in that."""
        sizes = {key: count_rows(column) for key, column in self.items()}
        distinct = set(sizes.values())
        if len(distinct) > 1 or None in distinct:
            found = ", ".join(
                f"{key} has {'no' if size is None else size}" for key, size in sizes.items()
            )
            raise MisuseError(
                f"all columns must be tensors, arrays or lists with one number of rows: {found} rows"
            )
        return next(iter(distinct), None) or 0

    @classmethod
    def from_batches(
        cls, batches: Iterable[Mapping[str, Any]], pad_value_dict: Mapping[str, Any] | None = None
    ) -> Self:
        """Join the rows of all batches, in their order. Tensors and arrays of numbers are padded
        at the end, with 0 or the key's pad value. A batch without rows may lack columns."""
        tables = [split_into_columns(batch) for batch in batches]
        keys = _find_shared_keys(tables)
        pad_values = pad_value_dict or {}
        joiner = Joiner(pad_values)
        joined = cls()
        for key in keys:
            joined[key] = joiner.join((key,), [table[key] for table in tables if key in table])

        # Pad values often come from a larger config, so an unknown one is no error.
        if joiner.padded_with_zero:
            for key in pad_values.keys() - joiner.known_keys:
                _warn_of_unused_pad_value(key, tuple(joiner.padded_with_zero))
        return joined

    def get_dict(self) -> dict[str, Any]:
        """As a plain dict."""
        return dict(self)

    def copy(self) -> Self:
        """With the same columns."""
        return copy(self)

    def slice(self, start: int, end: int) -> Self:
        """These rows; tensors are views."""
        rows = range(self.size)[start:end]
        return self._take(slice(rows.start, rows.stop))

    def select_indices(self, indices: Any) -> Self:
        """The rows of a list or tensor of numbers, or of a mask."""
        indices = indices.tolist() if hasattr(indices, "tolist") else list(indices)
        if np.ndim(indices) != 1:
            raise MisuseError(f"select_indices takes a flat list, not {indices!s:.100}")
        try:
            rows = np.arange(self.size)[indices].tolist()
        except IndexError as error:
            raise MisuseError(f"select_indices: {error}") from None
        return self._take(rows)

    def _take(self, rows: Any) -> Self:
        return type(self)({key: take_rows(column, rows) for key, column in self.items()})

    def chunk(self, rank: int, chunks: int) -> Self:
        """One of so many equal parts."""
        if self.size % check_int("chunks", chunks, 1) or check_int("rank", rank, 0) >= chunks:
            raise MisuseError(
                f"chunk({rank}, {chunks}): the chunks must divide the {self.size} rows, and rank be one of them"
            )
        return self.slice(rank * self.size // chunks, (rank + 1) * self.size // chunks)

    def repeat_interleave(self, repeats: int) -> Self:
        """Each row so many times. Items of lists and object arrays are copied, so that each can be changed by itself."""
        made = self.select_indices(np.arange(self.size).repeat(check_int("repeats", repeats, 0)))
        for key, column in made.items():
            made[key] = copy_objects(column)
        return made

    def reorder_data(self, indices: Any) -> Self:
        """In place: row `i` goes to `indices[i]`. That undoes the order which `shard_by_batch_size` gives."""
        places = list(map(int, indices))
        if sorted(places) != list(range(self.size)):
            raise MisuseError(
                f"reorder_data takes each of the {self.size} rows once, not {places!s:.100}"
            )
        self.update(self.select_indices(np.argsort(places)))
        self.micro_batch_indices = self.micro_batch_lengths = None
        return self

    def shard_by_batch_size(
        self,
        shards: int,
        batch_size: int | None = None,
        allow_uneven_shards: bool = False,
        dynamic_batching_args: Mapping[str, Any] | None = None,
        sequence_packing_args: Mapping[str, Any] | None = None,
        *,
        return_order: bool = False,
    ) -> Any:
        """Each shard gets its part of each global batch of `batch_size` (None: all rows).

        With `return_order` it gives `(shards, order)`, for `reorder_data` after the shards are joined.
        With dynamic batching or packing it always does, and all shards have equally many micro-batches. Both take
        `max_tokens_per_microbatch`, `input_lengths_key` and `input_key`; the first `sequence_length_round`, the second
        `sequence_length_pad_multiple` and `algorithm`."""
        shards, total = check_int("shards", shards, 1), self.size
        size = (total or shards) if batch_size is None else check_int("batch_size", batch_size, 1)
        if (total % size or size % shards) and not allow_uneven_shards:
            raise MisuseError(
                f"{total} rows in batches of {size} cannot be {shards} equal shards; allow_uneven_shards=True accepts that"
            )
        batches = [range(start, min(total, start + size)) for start in range(0, total, size)]
        if dynamic_batching_args is not None and sequence_packing_args is not None:
            raise MisuseError("give dynamic_batching_args or sequence_packing_args, not both")
        if dynamic_batching_args is not None:
            return self._by_tokens(batches, shards, dynamic_batching_args, packs=False)
        if sequence_packing_args is not None:
            return self._by_tokens(batches, shards, sequence_packing_args, packs=True)
        parts = [np.array_split(rows, shards) for rows in batches]
        rows_by_shard = [
            [int(row) for part in parts for row in part[shard]] for shard in range(shards)
        ]
        found = [self.select_indices(rows) for rows in rows_by_shard]
        if return_order:
            return found, list(chain(*rows_by_shard))
        return found

    def _by_tokens(
        self, batches: list[range], shards: int, settings: Mapping[str, Any], *, packs: bool
    ) -> tuple[list[Self], list[int]]:
        lengths, budget, in_order = _limits(self, settings, packs)
        plans = [
            packing.plan_packed(rows, lengths, shards, budget, in_order=in_order)
            if packs
            else packing.plan_padded(rows, lengths, shards, budget)
            for rows in batches
        ]
        found, order = [], list[int]()
        for own in ([plan[shard] for plan in plans] for shard in range(shards)):
            rows = [row for micro in own for some in micro for row in some]
            made = self.select_indices(rows)
            made.micro_batch_indices = [
                list(map(list, pairwise(accumulate(map(len, micro), initial=0)))) for micro in own
            ]
            tokens = [[[lengths[row] for row in some] for some in micro] for micro in own]
            made.micro_batch_lengths = [
                [sum(some) if packs else max(some) for some in micro] for micro in tokens
            ]
            made._input_key = None if packs else settings["input_key"]
            found.append(made)
            order += rows
        return found, order

    def get_batch(self, batch_idx: int, batch_size: int | None = None) -> Self:
        """A shard's part of one global batch. `batch_size` is the shard's own; one with micro-batches knows it."""
        if self.micro_batch_indices is None or self.micro_batch_lengths is None:
            size = check_int("batch_size", batch_size, 1)
            starts: Sequence[int] = range(0, self.size + size, size)
        else:
            starts = list(
                accumulate((ranges[-1][1] for ranges in self.micro_batch_indices), initial=0)
            )
        if check_int("batch_idx", batch_idx, 0) >= len(starts) - 1:
            raise MisuseError(f"batch_idx={batch_idx}: there are {len(starts) - 1} batches")
        made = self.slice(starts[batch_idx], starts[batch_idx + 1])
        if self.micro_batch_indices and self.micro_batch_lengths:
            made._input_key = self._input_key
            made.micro_batch_indices = [self.micro_batch_indices[batch_idx]]
            made.micro_batch_lengths = [self.micro_batch_lengths[batch_idx]]
        return made

    def make_microbatch_iterator(self, microbatch_size: int) -> Iterator[Self]:
        """Slices of that size, which must divide the rows."""
        if self.size % check_int("microbatch_size", microbatch_size, 1):
            raise MisuseError(
                f"microbatch_size={microbatch_size} does not divide the {self.size} rows"
            )
        return (
            self.slice(start, start + microbatch_size)
            for start in range(0, self.size, microbatch_size)
        )

    def make_microbatch_iterator_with_dynamic_shapes(self, sequence_dim: int = 1) -> Iterator[Self]:
        """The micro-batches of dynamic batching. Tensors that are as wide as `input_key`'s are cut to the longest row."""
        if self._input_key is None:
            raise MisuseError(
                "padded, the micro-batches of sequence packing exceed their limit: use make_microbatch_iterator_for_packable_sequences"
            )
        whole_rows = self.make_microbatch_iterator_for_packable_sequences()
        shape = getattr(self.get(self._input_key), "shape", ())
        for micro, length in zip(whole_rows, self._lengths(), strict=True):
            if len(shape) > sequence_dim:
                for key, column in micro.items():
                    micro[key] = truncate(column, sequence_dim, length, shape[sequence_dim])
            yield micro

    def make_microbatch_iterator_for_packable_sequences(self) -> Iterator[Self]:
        """The micro-batches of sequence packing: rows, still padded, whose tokens fit into one sequence."""
        self._lengths()  # raises if there are none
        sizes = (end - start for start, end in chain(*self.micro_batch_indices or ()))
        if (ends := list(accumulate(sizes, initial=0)))[-1] != self.size:
            raise MisuseError(
                f"the micro-batches were made for {ends[-1]} rows, and now there are {self.size}: shard it anew"
            )
        return (self.slice(*rows) for rows in pairwise(ends))

    def get_microbatch_iterator_dynamic_shapes_len(self) -> int:
        """The number of micro-batches."""
        return len(self._lengths())

    def get_microbatch_iterator_for_packable_sequences_len(self) -> tuple[int, int]:
        """The number of micro-batches, and the tokens of the fullest."""
        return len(self._lengths()), max(self._lengths(), default=0)

    def _lengths(self) -> list[int]:
        if self.micro_batch_lengths is None:
            raise MisuseError(
                "micro-batches by tokens come from shard_by_batch_size, with dynamic_batching_args or sequence_packing_args"
            )
        return list(chain(*self.micro_batch_lengths))

    def truncate_tensors(self, dim: int, truncated_len: int) -> Self:
        """In place: cut all that have this dimension."""
        dim, length = check_int("dim", dim, 0), check_int("truncated_len", truncated_len, 0)
        for key, column in self.items():
            self[key] = truncate(column, dim, length)
        return self

    def to(self, device: Any) -> Self:
        """In place: move the tensors, also those in lists, dicts and TensorDicts."""
        for key, column in self.items():
            self[key] = move(column, device)
        return self

    def to_device(self, device: Any) -> Self:
        """With the tensors moved."""
        return copy(self).to(device)

    def all_gather(self, group: Any = None) -> Self:
        """In all ranks of a process group: the rows of all, as `from_batches` joins them."""
        found: list[Any] = [None] * torch.distributed.get_world_size(group)
        own = {key: _copy_to_cpu(column) for key, column in self.items()}
        torch.distributed.all_gather_object(found, own, group)
        made = self.from_batches(found)
        for key, column in self.items():
            has_device = isinstance(column, torch.Tensor) or is_tensordict(column)
            if has_device and column.device is not None and key in made:
                made[key] = move(made[key], column.device)
        return made


def _copy_to_cpu(column: Any) -> Any:
    """Copy only the column's own rows: pickle would take the whole storage of a view."""
    if isinstance(column, torch.Tensor):
        return column.detach().to("cpu", copy=True)
    if is_tensordict(column):
        return column.apply(_copy_to_cpu, device="cpu")
    return column


def _find_shared_keys(tables: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return the columns of the batches that have rows, which must all have the same."""
    with_rows = [
        table for table in tables if any(count_rows(column) != 0 for column in table.values())
    ]
    require_same_columns(with_rows)
    return list(dict.fromkeys(chain(*(with_rows or tables))))


@cache
def _warn_of_unused_pad_value(key: Any, padded: tuple[str, ...]) -> None:
    log.warning(
        "pad_value_dict has %r, which is no column%s; padded with 0: %s",
        key,
        suggest_name(str(key), padded, quoted=True),
        ", ".join(padded),
    )


def _refuse_misspelt(given: Iterable[str]) -> None:
    """Other keys are allowed: settings often come from a larger config."""
    for key in given:
        if key not in _SETTINGS and (near := get_close_matches(str(key), _SETTINGS, 1, 0.88)):
            raise MisuseError(f"{key!r}: did you mean {near[0]!r}?")


def _limits(
    batch: BatchedDataDict, settings: Mapping[str, Any], packs: bool
) -> tuple[list[int], int, bool]:
    """The rounded length of each row, the tokens of a micro-batch, and whether packing keeps the order of the rows."""
    needed = [_BUDGET, _LENGTHS] if packs else [_BUDGET, _LENGTHS, "input_key"]
    _refuse_misspelt(settings)
    columns = {settings[key] for key in settings if key.endswith("_key")}
    if any(key not in settings for key in needed) or not columns <= batch.keys():
        raise MisuseError(
            f"{settings}: needs {' and '.join(needed)}, and its keys must be among {list(batch)}"
        )
    if (algorithm := settings.get("algorithm", _ALGORITHMS[-1])) not in _ALGORITHMS:
        raise MisuseError(f"algorithm={algorithm!r}: allowed are {', '.join(_ALGORITHMS)}")
    key = _PAD if packs else _ROUND
    unit, budget = check_int(key, settings.get(key, 1), 1), check_int(_BUDGET, settings[_BUDGET], 1)
    column = batch[settings[_LENGTHS]]
    if is_pandas(column):  # torch would read it by label
        column = column.to_numpy().tolist()
    exact = torch.as_tensor(column).flatten().tolist()
    lengths = [int(length + -length % unit) for length in exact]
    if len(lengths) != batch.size:
        raise MisuseError(f"{settings[_LENGTHS]!r} must have one length for each row")
    if max(lengths, default=0) > budget:
        raise MisuseError(
            f"row {lengths.index(max(lengths))} has {max(lengths)} tokens; max_tokens_per_microbatch is {budget}"
        )
    if not packs and _has_tokens_behind(batch[settings["input_key"]], exact):
        _warn_of_padding(settings["input_key"])
    return lengths, budget, algorithm == "concatenative"


def _has_tokens_behind(ids: Any, lengths: list[int]) -> bool:
    """Whether what follows the lengths of the rows is more than one value."""
    if getattr(ids, "ndim", 0) != 2:
        return False
    behind = ids[np.arange(ids.shape[1]) >= np.array(lengths)[:, None]]
    return bool((behind != behind[:1]).any())


@cache
def _warn_of_padding(key: str) -> None:
    log.warning(
        "%r has more than padding behind its rows' lengths, and dynamic batching cuts that off: pad on the right",
        key,
    )
