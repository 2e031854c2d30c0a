"""Provide `runtime.data.rollouts`, a loader whose samples are the results of calls.

Begin with `loop.py`. `window.py` decides which prompts are called, as a pure state machine.
`calls.py` makes the calls, also for `to_files/`.

Calls begin only while the loop asks for a batch. So a result's *age* is the number of batches that
were handed out since its call began, and needs no version of the weights. A *position* here counts
the prompts of all epochs. A prompt that has failed twice in a row is in *quarantine* until the
workers have shown that they work, and its next two tries are a *retest*. A *canary* is a call with
another prompt, which shows whether they work. Its result is thrown away. A prompt that keeps
failing is *put off*: it gets its last try after all others. Messages call such a prompt deferred.
"""
