"""Find the files of a dataset, and open them on disk or on S3.

Begin with `finding.py`.
"""
