"""Record who has which version of a model's weights, and lead the replicas through updates.

`messages.py` has the requests, and `state_machine.py` routes them. The state is in `records.py`,
with the job's workers in `roster.py`.

- `senders.py` checks an announcement, and `publications.py` matches it with those of the others.
- `replicas.py` gathers the ranks that begin an update, and `orders.py` decides what they do.
- `sources.py` chooses between the senders and a twin.
- `attempts.py` leads the ranks through the transfer, in the groups that `side_groups.py` names.
- `sender_lists.py` and `name_runs.py` keep the messages that name all senders short.
- `deliveries.py` holds the senders that wait for the replicas.
- `explanations.py` puts every wait into words.
- `versions.py` tells a job's status which version each replica has.
"""
