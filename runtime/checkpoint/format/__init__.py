"""Write and read the files of a saved state, as `docs/contributing/checkpoint-format.md` has them.

Begin with `layout.py`, which names the files. `saved.py` shows what a step holds.

A *blob* is a run of bytes that is known by its digest. Ranks write equal blobs once. A *part* is
the file that one rank writes, and an *index* is that rank's state as JSON. The *summary* is the
blob that says which ranks hold which chunks, for each *group* of tensors that are cut alike. The
*manifest* is the file whose existence commits a step.
"""
