"""Cache an index of each file, so that a reader can fetch any sample by its number.

A file consists of `parts`. Each part becomes one of the `entries`, which lie in the `folders`.
`fetching` finds or makes them, and shows a `progress_bar` meanwhile.
"""
