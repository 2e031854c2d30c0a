"""Publish a sender's weights, and serve them to the receivers.

Begin with `publisher.py`, and then read `source.py`.
"""
