"""Work out from a group's bundles where each rank runs, and which GPUs and variables it gets.

By default a worker has a `CUDA_VISIBLE_DEVICES` of its own, with its GPU first, so that `cuda:0`
is its own, as in an actor of Ray.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from runtime.cluster.bundles import PlacementGroup, TiedBundles
from runtime.cluster.messages import GroupSettings, WorkerSetup
from runtime.plan.devices import MASK_VARIABLE


class RankPlace(NamedTuple):
    """Where one rank of a group runs."""

    cluster_node: int
    """The number of its node within the cluster."""
    job_node: int
    """The number of its host within the job. Several nodes of a cluster may share a host."""
    bundle: int
    tied_bundles: list[int]
    """The bundles of all workers that get the same data as this one, including its own."""
    gpu: str | None


class GroupLayout:
    """The place of each rank of one group."""

    def __init__(
        self, nodes: Sequence[PlacementGroup], tied: Sequence[TiedBundles], gpus_per_bundle: float
    ) -> None:
        """Give a rank to each bundle in `tied`, in order. `nodes` are those of the cluster."""
        self._nodes = nodes
        self.has_gpus = bool(nodes[0].gpu_ids)
        self.gpus_per_worker = gpus_per_bundle if self.has_gpus else 0
        self.places: list[RankPlace] = []
        for cluster_node, bundles in tied:
            node = nodes[cluster_node]
            for bundle in bundles:
                gpu = node.gpu_ids[bundle] if node.gpu_ids else None
                self.places.append(RankPlace(cluster_node, node.node_rank, bundle, bundles, gpu))

    @property
    def shares_gpus(self) -> bool:
        """Return whether two ranks have the same GPU."""
        distinct_gpus = {(place.job_node, place.gpu) for place in self.places}
        return self.has_gpus and len(distinct_gpus) < len(self.places)

    def build_worker_setups(
        self, settings: GroupSettings, master_addr: str, master_port: int
    ) -> list[WorkerSetup]:
        """Return the setup of each rank, with the variables that torchrun would give it."""
        bundles_by_node: dict[int, list[int]] = {}
        for place in self.places:
            bundles_by_node.setdefault(place.cluster_node, []).append(place.bundle)
        used_nodes = list(bundles_by_node)

        setups = []
        for place in self.places:
            bundles_on_node = bundles_by_node[place.cluster_node]
            if settings.rank_based_gpu_selection:
                visible_bundles = bundles_on_node
            else:
                visible_bundles = [place.bundle, *place.tied_bundles]  # Its own GPU is device 0.
            env = {
                "MASTER_ADDR": master_addr,
                "MASTER_PORT": str(master_port),
                "NODE_RANK": str(used_nodes.index(place.cluster_node)),
                "LOCAL_RANK": str(bundles_on_node.index(place.bundle)),
                "LOCAL_WORLD_SIZE": str(len(bundles_on_node)),
                MASK_VARIABLE: self._format_visible_devices(place.cluster_node, visible_bundles),
            }
            setups.append(self._build_worker_setup(place, env | settings.env_vars))
        return setups

    def _build_worker_setup(self, place: RankPlace, env: dict[str, str]) -> WorkerSetup:
        """Add to a worker's variables what its `configure_worker` is told."""
        bundle_indices = None
        if place.bundle == place.tied_bundles[0]:
            bundle_indices = (place.cluster_node, place.tied_bundles)
        return WorkerSetup(
            env=env,
            gpu=place.gpu,
            num_gpus=self.gpus_per_worker,
            num_gpus_per_node=len(set(self._nodes[place.cluster_node].gpu_ids)),
            bundle_indices=bundle_indices,
        )

    def _format_visible_devices(self, cluster_node: int, bundles: list[int]) -> str:
        """Return the `CUDA_VISIBLE_DEVICES` that shows the GPUs of these bundles, each once."""
        gpu_ids = self._nodes[cluster_node].gpu_ids
        if not gpu_ids:
            return ""
        return ",".join(dict.fromkeys(gpu_ids[bundle] for bundle in bundles))
