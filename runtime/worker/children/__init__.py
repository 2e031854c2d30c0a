"""Set up the signals of the processes that a program forks. Begin with `forks.py`."""
