"""Provide `runtime.data.rollouts`, a loader whose samples are the results of calls.

Calls begin only while the loop asks for a batch. So a result's *age* is the number of batches that
were handed out since its call began, and needs no version of the weights.

    loop         `rollouts`, the loop over it, and its stored state
    ranks        lets the first rank collect each batch for all
    collector    makes the calls that the window asks for, and reports on them
    unreachable  tells the failures that say nothing about their prompt from the others
    window       decides which prompts are called, and which results form a batch
    retries      decides when a failed prompt is repeated, and when it is skipped
    ledger       records which prompts are finished

The last three are pure state machines. A *position* here counts the prompts of all epochs.
"""
