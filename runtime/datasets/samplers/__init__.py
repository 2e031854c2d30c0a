"""Read a map-style dataset in the order of a program's sampler. Begin with `source.py`."""
