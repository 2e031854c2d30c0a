"""Make and serve calls between processes.

Begin with `endpoint.py`, which joins the calling side (`caller.py`) and the serving side
(`callee.py`).
"""
