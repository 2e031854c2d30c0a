"""Provide what every layer may use, such as tasks, messages, checks of arguments, and logs.

Nothing here knows about jobs, and what two features need belongs here. Begin with
`concurrency/aio.py`, whose `Service` owns every background task, and with `messages.py`, whose
class `Payload` is the base of all typed messages.
"""
