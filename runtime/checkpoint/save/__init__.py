"""Save a state in the background: copy it into shared memory, and write it in another process.

Begin with `staging.py`, and then read `checkpoint/writer.py`. The *mark* is the last bytes of a
copy, which show that it is whole, and of which save.
"""
