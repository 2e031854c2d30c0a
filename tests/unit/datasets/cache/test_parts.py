"""How much of its file a part stands for."""

import pytest

from runtime.datasets.cache.parts import FileVersion, ParquetRows


@pytest.mark.parametrize(("ends", "size"), [([10], 800), ([10, 40], 200)])
def test_row_groups_count_with_their_share_of_the_rows(ends, size):
    file = FileVersion("parquet", "a.parquet", 800, {}, ())
    part = ParquetRows(file, {"ends": ends, "columns": ["a"]}, range(10), lambda *_: None)
    assert part.size == size
