"""Find out why a job hangs or is slow. Everything here is a pure function or plain data.

Begin with `looks.py` and `verdicts.py`, and then read `judging.py`, which makes a verdict from
looks. `stalls.py` decides when the monitor asks for one.

A *standstill* is the time from a job's first stall until it moves again. It may see several stalls
and verdicts. An *excuse* is a role's leave to stand still, because it only waits for workers that
are within their own limit. A *strand* is one line of work in a worker: a call that it serves, or
its main work. A *culprit* is a worker that a verdict names.

A *world* is the ranks of one default process group of `torch.distributed`. An *arrival* is the time
at which a rank has entered a collective. Slow ranks are found from these, in the way that
`slowness/` describes.
"""
