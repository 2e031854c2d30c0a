"""Search a graph of waits for the strands that can go on, and for the ends of all other waits.

Only waits that are in all looks count. A wait at a queue needs any one producer, and other waits
need everybody. What busy strands will resolve is removed, and the rest ends in a strand (a hang) or
in a circle (a deadlock).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from runtime.diagnosis.strands import Strand
from runtime.diagnosis.wait_graph import Blockers, WaitEdge

EdgesByStrand = Mapping[Strand, Sequence[WaitEdge]]


class StuckWaits(NamedTuple):
    """The part of a graph of waits that no busy strand will resolve."""

    ends: list[list[Strand]]
    """Where those waits end: each at one strand that waits for nobody, or in a circle."""
    awaited: set[Strand]
    """The strands that those waits are for."""


def find_stuck_waits(
    edges: EdgesByStrand, first_strands: Iterable[Strand], busy: Iterable[Strand]
) -> StuckWaits:
    """Follow the waits of `first_strands` as far as the `busy` strands will not resolve them."""
    successors = _link_vertices(edges)
    free_vertices = _find_free_vertices(successors, busy)
    # Mark as visited the vertices whose waits will end (`free_vertices`), so that the walk skips
    # them and everything that can be reached only through them.
    visited = set(free_vertices)
    stuck_successors = {
        vertex: [target for target in successors[vertex] if target not in free_vertices]
        for strand in first_strands
        for vertex in _walk_depth_first(successors, strand, visited)
    }
    ends = [
        [vertex for vertex in component if isinstance(vertex, Strand)]
        for component in _find_closed_components(stuck_successors)
    ]
    stuck_blockers = [vertex for vertex in stuck_successors if isinstance(vertex, Blockers)]
    return StuckWaits(ends, {strand for blockers in stuck_blockers for strand in blockers.strands})


def _link_vertices(edges: EdgesByStrand) -> dict[Strand | Blockers, Sequence[Strand | Blockers]]:
    """Link each strand to the blockers of its waits, and those to their strands."""
    successors: dict[Strand | Blockers, Sequence[Strand | Blockers]] = {}
    for strand, own_edges in edges.items():
        all_blockers = [edge.blockers for edge in own_edges if edge.blockers.strands]
        successors[strand] = all_blockers
        for blockers in all_blockers:
            successors[blockers] = blockers.strands
    return successors


def _find_free_vertices(
    successors: Mapping[Strand | Blockers, Sequence[Strand | Blockers]], busy: Iterable[Strand]
) -> set[Strand | Blockers]:
    """Return the vertices whose waits will end once the busy strands have done their work."""
    predecessors = defaultdict(list)
    needed_counts = {}
    for vertex, targets in successors.items():
        is_any_enough = isinstance(vertex, Blockers) and vertex.is_any_enough
        needed_counts[vertex] = 1 if is_any_enough else len(targets)
        for target in targets:
            predecessors[target].append(vertex)

    free_vertices: set[Strand | Blockers] = set(busy)
    pending = list(free_vertices)
    while pending:
        for waiter in predecessors[pending.pop()]:
            needed_counts[waiter] -= 1
            if needed_counts[waiter] == 0 and waiter not in free_vertices:
                free_vertices.add(waiter)
                pending.append(waiter)
    return free_vertices


def _find_closed_components[Vertex: Hashable](
    successors: Mapping[Vertex, Sequence[Vertex]],
) -> list[list[Vertex]]:
    """Return the strongly connected components that no edge leaves, by Kosaraju's algorithm."""
    predecessors: dict[Vertex, list[Vertex]] = {vertex: [] for vertex in successors}
    for vertex, targets in successors.items():
        for target in targets:
            predecessors[target].append(vertex)

    visited: set[Vertex] = set()
    finishing_order = []
    for vertex in successors:
        finishing_order += _walk_depth_first(successors, vertex, visited)

    visited = set()
    closed_components = []
    for vertex in reversed(finishing_order):
        component = _walk_depth_first(predecessors, vertex, visited)
        members = set(component)
        if component and all(members.issuperset(successors[member]) for member in component):
            closed_components.append(component)
    return closed_components


def _walk_depth_first[Vertex: Hashable](
    successors: Mapping[Vertex, Sequence[Vertex]], start: Vertex, visited: set[Vertex]
) -> list[Vertex]:
    """Visit what `start` leads to, and return the new vertices, each after its successors."""
    if start in visited:
        return []
    visited.add(start)
    finished = []
    # Use an explicit stack, since a chain of waits can be longer than Python's recursion limit.
    path: list[tuple[Vertex, Iterator[Vertex]]] = [(start, iter(successors[start]))]
    while path:
        vertex, targets = path[-1]
        target = next((target for target in targets if target not in visited), None)
        if target is None:
            finished.append(vertex)
            path.pop()
        else:
            visited.add(target)
            path.append((target, iter(successors[target])))
    return finished
