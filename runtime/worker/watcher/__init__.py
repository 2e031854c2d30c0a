"""Run the watcher: a thread in each worker that tells the agent what the worker is doing.

Once a second it writes a pulse (`status/pulse.py`), and it answers the agent's questions
(`status/watcher_protocol.py`). The user's program must not notice it. Begin with `thread.py`.

A worker's start must stay short. So `answers.py` and what it imports come from the zygote, or when
they are first needed.
"""
