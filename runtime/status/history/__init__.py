"""Store a job's events, its metrics and the use of its time, and present them for `why`.

Begin with `event_log.py` for the events, `metric_history.py` for the metrics, and `time_tracker.py`
for the time.

A *use of time* is what a worker spends a moment on, such as work, a wait or a phase. An *account*
has the seconds that one process has spent on each use. An agent's *tracker* has the accounts of its
host, and its stored content is the *times*. A *run* is a stretch that a process has mostly spent on
one use, and becomes a *slice* of the timeline. A *claim* is the part of one GPU that a worker
takes. Claims that add up to more than the GPU are scaled down.

A process's *start* lasts from the end of its predecessor until its first step, or until its first
progress if its gang reports no steps. Its work, waits and idling are *redone* until it *catches up*
with the last step of its predecessors. That moment is interpolated between two *marks*, the times
at which it has reported a step.
"""
