"""Send a large value to each host only once, however many processes read it there.

The *neighbours* of a process are the others on its host, which it reaches by unix socket. The one
that gets a value from the network is its *keeper*. It keeps an unchanged copy in shared memory for
a short time, and the other readers are *referred* to it. A reader whose keeper fails gets the value
from its source and takes the keeper's place, so a keeper can cost time, but never a value.

Begin with `copies.py`, which keeps copies and asks for them. `sending.py` and `receiving.py` use it
for the arguments of a call to several processes, and `calls.references` for the values of futures.
"""
