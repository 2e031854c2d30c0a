"""Decide what a program leaves open: which loops move the position, and how files are shuffled.

Begin with `loops.py`. A *look* is a loop that takes one item and does not ask for a second.
"""
