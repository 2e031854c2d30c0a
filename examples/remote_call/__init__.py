"""This example calls another role through typed stubs. `README.md` says how to run it."""
