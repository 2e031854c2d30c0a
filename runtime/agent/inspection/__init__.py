"""Find out what the workers are doing, and notice when the job stands still or is slow.

Begin with `inspector.py`, and then read `monitor.py`.

The *inspector* of an agent follows its workers' progress, and takes looks at them. The *monitor*
runs only in the master's agent. It notices a stall, and acts on the verdict of `runtime.diagnosis`.
"""
