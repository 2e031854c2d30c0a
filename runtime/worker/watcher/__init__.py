"""The *watcher*: a thread in each worker that tells the agent what the worker is doing.

Once a second it writes a pulse (`status/pulse.py`), and it answers the agent's questions
(`status/watcher_protocol.py`). The user's program must not notice it. Begin with `thread.py`.

    thread           starts the watcher, writes the pulses and accepts the questions
    hidden_threads   starts threads that `threading` does not list, and that take no signals
    phases           keeps the open `Worker.phase` blocks
    time_sampler     adds up what the worker spends its time on
    frames           reads the frames of all threads, and notices a debugger
    stack_signal     lets a thread write its own stack while the GIL is held

A worker's start must stay short, so these come from the zygote, or when they are first needed:

    answers          puts the answers and the counters together
    stacks           describes the stacks of threads and of asyncio tasks
    source_lines     reads the text of the user's lines
    flight_recorder  reads torch's record of collectives, and holds all use of its private API
"""
