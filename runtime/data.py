"""Export `loader` and `blend`, which import torch at their first use."""

from typing import TYPE_CHECKING

from runtime.base.exports import LazyExports

if TYPE_CHECKING:
    from runtime.datasets.blend import blend as blend
    from runtime.datasets.public import loader as loader

_EXPORTS = LazyExports(
    __name__, {"runtime.datasets.blend": ["blend"], "runtime.datasets.public": ["loader"]}
)
__all__ = _EXPORTS.names
__dir__ = _EXPORTS.list_names
if not TYPE_CHECKING:
    __getattr__ = _EXPORTS.find
