"""Provide `runtime.data.map_to_files`, which writes the rows of each input exactly once.

Begin with `mapping.py`. A *part* is one file of rows. An input is *finished* once its rows are in a
file, or it is recorded that it has none. The calls and retries are those of `rollouts/`, so an
input is a `Prompt` here.
"""
