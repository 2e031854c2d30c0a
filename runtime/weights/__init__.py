"""Move a model's weights from sharded trainers to sharded replicas.

A sender copies its shard into shared memory, and tells the master. Each receiver then fetches only
the pieces that it needs. The master (`control/`) says which version a replica fetches and from
where, but no tensor passes through it. Begin with `sender.py` and `receiver.py`.

A *sender* is one rank that publishes weights, and its *copy* is the published shard. A *receiver*
is one rank that fetches them. A *replica* is the receivers that hold one model, and update
together. Its *peer replica* is another replica whose ranks have the same layouts, place by place. A
*source* is a process from which weights are fetched: a sender, or a rank of a peer replica. A
*version* is the number that the user gives to `publish`. It may repeat or go back.

A *layout* lists the boxes that one rank holds of each tensor, and an *offer* is a source's layout.
A *piece* is a box that goes from one source to one receiver. A *bucket* is the pieces that travel
as one message, and a *lane* is all buckets from one source to one receiver. In *round* k, bucket k
of each lane travels.

A *pin* is a source's promise to one receiver that its tensors stay as they are. It has nothing to
do with CUDA's pinned memory. A receiver maps the copies of its own host. All other pieces reach it
through a *side group*, which is a gloo or NCCL group beside the default process group.

With `fetch = "host"`, a *host copy* keeps in shared memory the buckets that the receivers of one
host have in common. Its *writer* is the receiver that gets them through a side group, and the
*followers* are those that read them there. With `fetch = "changes"`, the writer gets only how the
buckets differ from those of the *base*, which is the version that hosts have fetched last.
"""
