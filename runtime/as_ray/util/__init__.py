"""Provide the helpers that Ray builds on actors, and answer questions about its inner modules.

Each file stands alone. `ray.util.collective` needs another feature, and so is in
`integrations/ray_collective.py`.
"""
