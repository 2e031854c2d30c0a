"""Read the text files that users bring, and format the text that users read.

Begin with `textfile.py` for reading, and with `phrases.py` for formatting.
"""
