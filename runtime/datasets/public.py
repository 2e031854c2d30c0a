"""Export `ShardedDataset` and `loader`, and make accelerate aware of them."""

from runtime.datasets.accelerate.accelerating import wrap_accelerate
from runtime.datasets.dataset import ShardedDataset
from runtime.datasets.loading import loader

__all__ = ["ShardedDataset", "loader"]

wrap_accelerate()
