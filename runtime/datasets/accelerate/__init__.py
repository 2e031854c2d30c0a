"""Keep accelerate from sharding and gathering our datasets as if they were its own.

Begin with `accelerating.py`. The loader that it hands to accelerate is in `datasets/prepared.py`.
"""
