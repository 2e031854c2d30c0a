"""Plan which pieces a receiver fetches from which source, and when. This is pure computation.

Begin with `layouts.py`, and then read `plan.py`.

Tensors with the same shape, dtype and boxes in a rank are of one *kind*. An *inventory* gives each
name its kind and its *row* there, and a *stack* is one box of all tensors of a kind. A *family* is
the tensors that are offered and wanted alike. A *cut* is pieces that travel together, one from each
of some sources. A *run* is the tensors whose pieces of one cut travel in one round.
"""
