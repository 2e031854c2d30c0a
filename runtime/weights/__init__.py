"""Move a model's weights from sharded trainers to sharded replicas."""
