"""Find out what the workers are doing, and notice when the job stands still or is slow.

Begin with `inspector.py`, which watches the workers of one host. `monitor.py` runs only in the
master's agent: it asks the inspectors of all hosts, and acts on what `runtime.diagnosis` concludes.
"""
