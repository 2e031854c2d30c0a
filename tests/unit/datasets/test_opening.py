"""An option that cannot act on a dataset is refused."""

import pytest

from runtime import MisuseError, ShardedDataset
from runtime.datasets.map_source import MapSource


@pytest.mark.parametrize(
    ("dataset", "options", "message"),
    [
        ("rows", {"shuffle": True}, "shuffle and seed go to register"),
        (MapSource(range(4), seed=None), {"shuffle": True}, "is already fixed"),
        (range(4), {"seed": 0}, "no effect without shuffle=True"),
        (range(4), {"mode": "random"}, "choose from 'ordered' and 'dynamic'"),
        (range(4), {"alone": True}, "not an option of ordered mode"),
        (range(4), {"mode": "dynamic"}, "dynamic mode needs registered files"),
    ],
)
def test_an_option_without_effect_is_refused(dataset, options, message):
    with pytest.raises(MisuseError, match=message):
        ShardedDataset(dataset, **options)
