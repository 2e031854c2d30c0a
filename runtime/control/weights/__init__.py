"""Record who has which version of a model's weights, and lead the replicas through updates."""
