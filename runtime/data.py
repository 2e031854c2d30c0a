"""Export `loader`, `blend` and `rollouts`, which import torch at their first use."""

from typing import TYPE_CHECKING

from runtime.base.exports import LazyExports

if TYPE_CHECKING:
    from runtime.datasets.blend import blend as blend
    from runtime.datasets.public import loader as loader
    from runtime.datasets.rollouts.loop import rollouts as rollouts

_EXPORTS = LazyExports(
    __name__,
    {
        "runtime.datasets.blend": ["blend"],
        "runtime.datasets.public": ["loader"],
        "runtime.datasets.rollouts.loop": ["rollouts"],
    },
)
# Pickles of version 0.1 name `runtime.data.queue`, which Python looks for only in a package.
__path__: list[str] = []
__all__ = _EXPORTS.names
__dir__ = _EXPORTS.list_names
if not TYPE_CHECKING:
    __getattr__ = _EXPORTS.find
