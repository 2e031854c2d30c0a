"""What both examples use: starting the job, devices, saving, and what one sees of a run."""
