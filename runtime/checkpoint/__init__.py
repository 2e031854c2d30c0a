"""Checkpoints. `manager` is the public call, and `shelf` lists and reads both kinds:

    bytes    series, compress
    states   snapshot -> handing -> writer -> manifests; read by restoring; both through blobs

Below them are the stores, `store` for folders and `s3`. `lane` has the threads.
"""
