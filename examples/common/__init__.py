"""Help the examples to start a job, choose devices, save checkpoints and report."""
