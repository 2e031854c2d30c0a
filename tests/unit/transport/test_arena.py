"""The bound on shared memory. `test_shared_memory` covers what is done within it."""

from __future__ import annotations

import os

from runtime.transport.arena import ArenaTable, compute_default_size


def test_the_default_is_a_part_of_what_processes_may_use() -> None:
    whole = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    assert 1 << 20 < compute_default_size() <= whole // 4


def test_none_is_made_where_none_is_wanted() -> None:
    assert ArenaTable.create(0, 4) is None
    assert ArenaTable.create(None, 0) is None
