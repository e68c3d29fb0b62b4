"""What a job trains, and how this machine is set up. Nothing here imports torch.

Start at `job.JobSpec`, the job file, which describes one training run. `objectives` lists the losses that a job may
name. `settings` reads the `SENTINEL_*` environment variables.
"""
