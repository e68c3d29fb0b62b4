"""The work that runs in child processes (`utils.isolation`). Start at `job_process.JobProcess`.

A `JobProcess` builds a job's model in one child process per device, and each child runs the functions of `rank`.
`evidence` downloads and judges a case. Outside of jobs, `measurement` benchmarks the machine for its listing, and
`background_compiler` compiles the portable kernels.
"""
