"""Summarize which ranks hold which chunks, so that nobody has to read the indexes of all ranks.

A model has many tensors, but cuts them in few ways. So each rank's writer sorts its tensors into
*groups* of one geometry, and saves two more blobs: `GEOMETRIES` describes each group, and `NAMES`
lists their paths. The first is small, and the second is equal on ranks with the same tensors.
The commit merges these into the step's *summary*, which grows with ranks × groups + tensors.

All of this follows from the indexes, which is how an older step gets its summary. The formats are
in docs/contributing/checkpoint-format.md.

The master sees only two more ids for each rank, and the commit checks each geometry once. The
summary is a file of its own, since only a restore in another layout needs it. Replicas are
recognized there by the ids of their blobs and a digest of the places in them.

`ckpt export`, `dcp.save` and a restore of an older format in another layout still cost ranks times
tensors, since they need every rank's chunks.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from hashlib import sha256
from typing import Any

from runtime.base.tensors.geometry import Box
from runtime.checkpoint.format import coverage, positions
from runtime.checkpoint.format.coverage import Holding, Sharding
from runtime.checkpoint.format.index import LOCATED, Leaf, Path, decode_path, walk_encoded

GEOMETRIES = "geometries"
"""The name of the blob that describes a rank's groups, optimizers and positions in datasets."""
NAMES = "names"
"""The name of the blob that has one line for each of a rank's groups, with its paths."""

Groups = tuple[int, ...]
"""The numbers of the groups that have a path. Paths with the same groups are assembled alike."""


def summarize_index(tree: Any) -> dict[str, bytes]:
    """Return the data of the blobs `GEOMETRIES` and `NAMES` for one rank's index."""
    members_by_geometry = defaultdict[tuple[Any, ...], list[tuple[Any, Leaf]]](list)
    optimizers = []
    saved_positions = []
    for keys, node in walk_encoded(tree):
        if "tensor" in node:
            leaf = node["tensor"]
            members_by_geometry[_identify_geometry(leaf)].append((keys, leaf))
        elif "parameters" in node:
            optimizers.append([keys, _digest(node["parameters"])])
        elif positions.is_position(node):
            saved_positions.append([keys, node])

    groups = []
    lines = []
    for members in members_by_geometry.values():
        # Sorting gives equal lines on ranks whose dicts have different orders.
        members.sort(key=lambda member: repr(member[0]))
        lines.append(_dump([keys for keys, _ in members]) + b"\n")
        groups.append(_describe_group([leaf for _, leaf in members]))

    geometries = {"groups": groups, "optimizers": optimizers, "positions": saved_positions}
    # No blob may be empty, so a state without tensors has one empty line.
    return {GEOMETRIES: _dump(geometries), NAMES: b"".join(lines) or b"\n"}


class SummaryMerger:
    """Merges what the ranks have summarized. `blob_ids` has each rank's blobs by name."""

    def __init__(self, blob_ids: Sequence[Mapping[str, str]]) -> None:
        self._blob_ids = blob_ids
        self._lines: dict[bytes, bytes] = {}
        self._groups: dict[tuple[Any, ...], dict[str, Any]] = {}
        """The merged groups, by their line of names, dtype and shape."""
        self._sources: dict[tuple[Any, ...], int] = {}
        """The first rank that was seen with certain bytes in certain chunks."""
        self._optimizer_ranks = defaultdict[bytes, list[int]](list)
        self._position_ranks = defaultdict[bytes, list[int]](list)

    def split_names(self, names: bytes) -> list[bytes]:
        """Return the lines of a blob of names. Equal lines of all blobs are kept only once."""
        return [self._lines.setdefault(line, line) for line in names.splitlines() if line]

    def add(self, ranks: list[int], geometries: bytes, lines: list[bytes]) -> None:
        """Add ranks that have saved the same geometries and the same lines of names."""
        described = json.loads(geometries)
        for group, line in zip(described["groups"], lines, strict=True):
            self._add_group(ranks, group, line)
        for optimizer in described["optimizers"]:
            self._optimizer_ranks[_dump(optimizer)] += ranks
        for position in described["positions"]:
            self._position_ranks[_dump(position)] += ranks

    def finish(self) -> bytes:
        """Return the step's summary: one line of JSON, and then the names of each group."""
        head: dict[str, Any] = {"groups": list(self._groups.values())}
        head["optimizers"] = _append_ranks(self._optimizer_ranks)
        head["positions"] = _append_ranks(self._position_ranks)
        lines = [line for line, _, _ in self._groups]
        return b"\n".join([_dump(head), *lines])

    def _add_group(self, ranks: list[int], group: dict[str, Any], line: bytes) -> None:
        key = (line, group["dtype"], tuple(group["shape"]))
        if key not in self._groups:
            self._groups[key] = {"dtype": group["dtype"], "shape": group["shape"], "holdings": []}
        merged = self._groups[key]
        if "unlocated" in group:
            merged["unlocated"] = True

        # Let one rank stand for all ranks that have the same chunks at the same places of the same
        # blobs. They hold the same bytes, on whichever mesh, so only that rank's index has to be
        # read.
        ranks_by_source = defaultdict[int, list[int]](list)
        for rank in ranks:
            ids = self._blob_ids[rank]
            content = (key, group["places"], *(ids[name] for name in group["blobs"]))
            source = self._sources.setdefault(content, rank)
            ranks_by_source[source].append(rank)
        for source, replicas in ranks_by_source.items():
            holding = [group["mesh"], group["split"], group["boxes"], source, replicas]
            merged["holdings"].append(holding)


class Summary:
    """The summary of a step. A group's names are parsed only when a question needs them."""

    def __init__(self, text: bytes) -> None:
        head, *self._lines = text.split(b"\n")
        self._head = json.loads(head)
        self._groups: list[dict[str, Any]] = self._head["groups"]
        self._groups_by_type = defaultdict[tuple[str, tuple[int, ...]], list[int]](list)
        """The numbers of the groups of each dtype and shape."""
        for number, group in enumerate(self._groups):
            self._groups_by_type[group["dtype"], tuple(group["shape"])].append(number)
        self._paths_by_type: dict[tuple[str, tuple[int, ...]], dict[Path, Groups]] = {}

    def find_fault(self) -> str | None:
        """Describe a tensor whose chunks do not cover it exactly once, or return None."""
        by_sharding = defaultdict[Sharding, dict[int, list[Holding]]](dict)
        for number in range(len(self._groups)):
            for holding in self.list_holdings([number]):
                # Replicas hold the same boxes, so check only the first rank of each holding.
                first_replica = holding._replace(ranks=holding.ranks[:1])
                by_sharding[holding.sharding].setdefault(number, []).append(first_replica)

        for sharding, holdings_by_group in by_sharding.items():
            fault = self._find_fault_of_sharding(sharding, holdings_by_group)
            if fault is not None:
                return fault
        return None

    def find_groups(self, path: Path, dtype: str, shape: tuple[int, ...]) -> Groups:
        """Return the groups that have a tensor of this dtype and shape at `path`."""
        if (dtype, shape) not in self._paths_by_type:
            groups = self._groups_by_type[dtype, shape]
            self._paths_by_type[dtype, shape] = self._map_paths(groups)
        return self._paths_by_type[dtype, shape].get(path, ())

    def map_all_paths(self) -> dict[Path, Groups]:
        """Return the groups that have each path of the step."""
        return self._map_paths(range(len(self._groups)))

    def list_holdings(self, groups: Iterable[int]) -> list[Holding]:
        """Return the chunks that the ranks hold of each tensor in these groups."""
        holdings = []
        for number in groups:
            group = self._groups[number]
            shape = tuple(group["shape"])
            for mesh, split, saved_boxes, source, ranks in group["holdings"]:
                sharding = Sharding(group["dtype"], shape, mesh, tuple(split))
                boxes = tuple(Box(tuple(offset), tuple(size)) for offset, size in saved_boxes)
                holdings.append(Holding(sharding, boxes, source, ranks))
        return holdings

    def list_ranks(self, groups: Iterable[int]) -> set[int]:
        """Return the ranks that have one of these groups."""
        found: set[int] = set()
        for number in groups:
            for *_, ranks in self._groups[number]["holdings"]:
                found.update(ranks)
        return found

    def list_first_ranks(self) -> list[int]:
        """Return the lowest rank of each group, in order. Together they have all paths."""
        return sorted({min(self.list_ranks([number])) for number in range(len(self._groups))})

    def may_be_misplaced(self, groups: Groups) -> bool:
        """Return whether an earlier version may have saved wrong offsets in one of these groups."""
        return any("unlocated" in self._groups[number] for number in groups)

    def find_optimizer_ranks(self, path: Path, parameters: Any) -> frozenset[int]:
        """Return the ranks whose optimizer at `path` was saved for parameters of these names."""
        wanted = _digest(parameters)
        found: set[int] = set()
        for keys, digest, ranks in self._head["optimizers"]:
            if digest == wanted and decode_path(keys) == path:
                found.update(ranks)
        return frozenset(found)

    def list_positions(self, path: Path) -> list[Any]:
        """Return the nodes of all ranks that have saved a position in a dataset at `path`."""
        nodes_by_rank: dict[int, Any] = {}
        for keys, node, ranks in self._head["positions"]:
            if decode_path(keys) == path:
                nodes_by_rank.update(dict.fromkeys(ranks, node))
        return [nodes_by_rank[rank] for rank in sorted(nodes_by_rank)]

    def _find_fault_of_sharding(
        self, sharding: Sharding, holdings_by_group: dict[int, list[Holding]]
    ) -> str | None:
        """Check the tensors of one sharding. Their names are parsed only if they can matter."""
        whole = (Box.whole(sharding.shape),)
        all_holdings = [holding for each in holdings_by_group.values() for holding in each]
        if all(holding.boxes == whole for holding in all_holdings):
            return None
        if len(holdings_by_group) == 1 and coverage.find_flawed_copy(all_holdings) is None:
            return None

        # Check one path for each combination of groups, since all paths that lie in the same groups
        # have the same chunks. A path can lie in several groups if the ranks have saved different
        # names.
        first_paths: dict[Groups, Path] = {}
        for path, groups in self._map_paths(holdings_by_group).items():
            first_paths.setdefault(groups, path)
        for groups, path in first_paths.items():
            holdings = [holding for number in groups for holding in holdings_by_group[number]]
            flawed = coverage.find_flawed_copy(holdings)
            if flawed is not None:
                copy, flaw = flawed
                return copy.describe(path, flaw)
        return None

    def _map_paths(self, groups: Iterable[int]) -> dict[Path, Groups]:
        """Return for each path in these groups those of them that have it."""
        numbers_by_path = defaultdict[Path, list[int]](list)
        for number in groups:
            for keys in json.loads(self._lines[number]):
                numbers_by_path[decode_path(keys)].append(number)
        return {path: tuple(numbers) for path, numbers in numbers_by_path.items()}


def _identify_geometry(leaf: Leaf) -> tuple[Any, ...]:
    """Return a key that is equal for leaves which differ only in where in their blobs they lie."""
    chunks = [(chunk["blob"], *chunk["offset"], *chunk["shape"]) for chunk in leaf["chunks"]]
    split = tuple(leaf.get("split", ()))
    return leaf["dtype"], tuple(leaf["shape"]), leaf.get("mesh"), split, LOCATED in leaf, *chunks


def _describe_group(leaves: list[Leaf]) -> dict[str, Any]:
    """Describe leaves of one geometry, which are in the order of their names."""
    first = leaves[0]
    boxes = [[chunk["offset"], chunk["shape"]] for chunk in first["chunks"]]
    starts = [chunk["at"] for leaf in leaves for chunk in leaf["chunks"]]
    group: dict[str, Any] = {
        "dtype": first["dtype"],
        "shape": first["shape"],
        "mesh": first.get("mesh"),
        "split": first.get("split", []),
        "boxes": boxes,
        "blobs": [chunk["blob"] for chunk in first["chunks"]],
        "places": _digest([boxes, starts]),
    }
    if _may_be_misplaced(first):
        group["unlocated"] = True
    return group


def _may_be_misplaced(leaf: Leaf) -> bool:
    """Return whether an earlier version has saved this as interleaved, and as cut twice."""
    if len(leaf["chunks"]) < 2 or LOCATED in leaf:
        return False
    dims = [dim for dim in leaf.get("split", ()) if dim is not None]
    return len(set(dims)) < len(dims)


def _append_ranks(ranks_by_entry: Mapping[bytes, list[int]]) -> list[list[Any]]:
    """Parse each entry, which is a JSON list, and append the ranks that have it."""
    return [[*json.loads(entry), ranks] for entry, ranks in ranks_by_entry.items()]


def _dump(value: Any) -> bytes:
    return json.dumps(value, separators=(",", ":")).encode()


def _digest(value: Any) -> str:
    return sha256(_dump(value)).hexdigest()[:32]
