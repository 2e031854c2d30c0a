"""Move a model's weights from sharded trainers to sharded replicas.

A sender copies its shard into shared memory, and tells the master. Each receiver then fetches only
the pieces that it needs. The master, in `runtime.weights.control`, says which version a replica
fetches and from where, but no tensor passes through it. Begin with these files, in this order:

    sender.py     `WeightSender.publish` finds this rank's tensors.
    publisher.py  `Publisher.publish` waits for the old pins, fills the copy, and announces it.
    receiver.py   In another process, `WeightReceiver.update` runs a `ReplicaUpdate`.
    update.py     `ReplicaUpdate.run` asks the master for an order, until an attempt succeeds.
    attempt.py    `UpdateAttempt.run` plans, pins, receives, unpins and confirms.
    source.py     `SourceServer` answers the receivers, in a sender or in a twin.

A receiver maps the copies of its own host. All other pieces reach it through a side group.

    what a rank holds       shards, modules, fsdp, overlaps, layouts, weak_view
    models of peft          adapters, base_samples, lora
    which piece comes when  offers, cuts, plan, lanes, kept_plans
    a source                published_copy, pins, lane_sending, kept_groups, weak_tensors, messages
    a receiver's state      receiver_state, replica, connections, held_pins
    a receiver's work       receiving, destinations, update_waits
    overlapping calls       shared_updates, readers
    reading tensors         stacks, packing, checksums
    warnings about values   value_checks, loader_use
    side groups             side_group, group_store, group_backend, gloo_backend, nccl_backend
    `TensorGroup`           tensor_group, tensor_matcher, tensor_messages

A *layout* lists the boxes that one rank holds of each tensor, and an *offer* is a source's layout.
Tensors with the same shape, dtype and boxes in a rank are of one *kind*, in which each has a *row*.
A *piece* is a box that goes from one source to one receiver. A *bucket* is the pieces that travel
as one message, and a *lane* is all buckets from one source to one receiver. In *round* k, bucket k
of each lane travels. The words that the master shares are in `docs/contributing/glossary.md`.
"""
