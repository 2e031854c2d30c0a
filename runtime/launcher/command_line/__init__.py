"""Turn the launcher's command line into its options, also if it was written for another launcher.

Begin with `flags.py`, which declares the flags, and then read `options.py`.
"""
